//! Feature gates: the table of all gates of Kubernetes ([`Gate`]), and the set of those that are on ([`Gates`]).
//!
//! A server has one set, `Settings::gates`, and passes it to the rules of a kind with each write:
//!
//! - **Fields** of a gate that is off are dropped before the kind prepares the object, unless the old object uses them.
//!   That takes a row in [`fields`], and no code in the kind. A row for pod specs also covers pod templates.
//! - **Validation** asks the errors that it is given: `errors.gates().is_on(Gate::HPAScaleToZero)`. A nested validation
//!   starts with [`Errors::nested`](crate::field::Errors::nested). `Errors::default()` has the default gates.
//! - **Defaults, preparation and warnings** that depend on a gate override the methods of [`Kind`](crate::kinds::Kind)
//!   that end in `_with`. The method without the suffix then calls it with the default gates.
//!
//! [`flag`] refuses a gate of the API server until [`Gate::support`] lists it.

pub mod fields;
pub mod flag;
mod support;

use std::fmt;

use crate::release::Release;

/// Declares [`Gate`] and its table.
macro_rules! gates {
    ($($name:ident $stage:ident default=$default:literal locked=$locked:literal server=$server:literal
        needs=[$($needs:ident)*] fields=[$($fields:literal)*];)*) => {
        /// A feature gate of any component of Kubernetes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Gate {
            $($name,)*
        }

        /// In the order of the variants, which is that of the names.
        pub const SPECS: &[Spec] = &[$(Spec {
            gate: Gate::$name,
            name: stringify!($name),
            stage: Stage::$stage,
            default: $default,
            locked: $locked,
            concerns_server: $server,
            needs: &[$(Gate::$needs),*],
            fields: &[$($fields),*],
        },)*];
    };
}

mod table;

pub use support::Support;
pub use table::Gate;
use table::SPECS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Alpha,
    Beta,
    GA,
    Deprecated,
}

/// What Kubernetes says about a gate.
#[derive(Debug)]
pub struct Spec {
    pub gate: Gate,
    pub name: &'static str,
    pub stage: Stage,
    pub default: bool,
    /// Whether only the default is allowed.
    pub locked: bool,
    /// Whether kube-apiserver asks for the gate. Otherwise only other components do.
    pub concerns_server: bool,
    /// The gates that must be on if this one is.
    pub needs: &'static [Gate],
    /// The fields that the API's types mark with this gate, as `Type.field`.
    pub fields: &'static [&'static str],
}

impl Gate {
    /// All gates, sorted by name.
    pub fn all() -> impl Iterator<Item = Gate> {
        SPECS.iter().map(|spec| spec.gate)
    }

    pub fn named(name: &str) -> Option<Gate> {
        Gate::all().find(|gate| gate.name() == name)
    }

    pub fn spec(self) -> &'static Spec {
        &SPECS[self as usize]
    }

    pub fn name(self) -> &'static str {
        self.spec().name
    }
}

impl fmt::Display for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

const WORDS: usize = SPECS.len().div_ceil(64);

/// A release of Kubernetes, and the gates that are on.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Gates([u64; WORDS], Release);

impl Gates {
    /// The defaults of Kubernetes.
    pub const DEFAULT: Gates = {
        let (mut gates, mut index) = (Gates([0; WORDS], Release::DEFAULT), 0);
        while index < SPECS.len() {
            gates = gates.with(SPECS[index].gate, SPECS[index].default);
            index += 1;
        }
        gates
    };

    /// The defaults of a release.
    #[doc(hidden)]
    pub const fn of(release: Release) -> Gates {
        Gates(Gates::DEFAULT.0, release)
    }

    #[doc(hidden)]
    pub const fn release(self) -> Release {
        self.1
    }

    pub const fn is_on(self, gate: Gate) -> bool {
        (self.0[gate as usize / 64] >> (gate as usize % 64)) & 1 == 1
    }

    /// Switches one gate, whatever it needs and even if it is locked.
    #[must_use]
    pub const fn with(mut self, gate: Gate, on: bool) -> Gates {
        let (word, bit) = (gate as usize / 64, 1u64 << (gate as usize % 64));
        self.0[word] = if on { self.0[word] | bit } else { self.0[word] & !bit };
        self
    }

    /// The gates that differ from their defaults, sorted by name, and whether they are on.
    pub fn changed(self) -> impl Iterator<Item = (Gate, bool)> {
        Gate::all().map(move |gate| (gate, self.is_on(gate))).filter(|(gate, on)| *on != gate.spec().default)
    }
}

impl Default for Gates {
    fn default() -> Gates {
        Gates::DEFAULT
    }
}

impl fmt::Debug for Gates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.changed()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_the_gates_and_defaults_of_the_release() {
        let facts = include_str!("../../../tests/release/flags.txt").lines();
        let mut recorded: Vec<_> = facts.filter_map(|line| line.strip_prefix("gate ")?.split_once(' ')).collect();
        recorded.retain(|(name, _)| !matches!(*name, "AllAlpha" | "AllBeta"));
        recorded.sort_unstable();
        let listed = Gate::all().filter(|gate| matches!(gate.spec().stage, Stage::Alpha | Stage::Beta));
        let own: Vec<_> =
            listed.map(|gate| (gate.name(), if Gates::DEFAULT.is_on(gate) { "on" } else { "off" })).collect();
        assert_eq!(own, recorded);
    }
}
