//! The types of CEL and type inference, with the rules of cel-go's type checker.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use super::decl::Object;

#[derive(Debug, Clone, PartialEq)]
pub enum Type {
    /// The type of an expression with an error. It prevents follow-up errors.
    Error,
    Dyn,
    /// A value whose type is only known at run time. Unlike `dyn`, it is allowed as the result of an expression.
    Any,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    /// The type of a type.
    Type(Arc<Type>),
    List(Arc<Type>),
    Map(Arc<(Type, Type)>),
    Optional(Arc<Type>),
    Object(Arc<Object>),
    /// A type that mutating policies create, such as `Object` and `Object.spec.template`.
    Made(Arc<str>),
    /// A named type of a library.
    Named(&'static str),
    /// A type variable, which is not yet inferred.
    Unknown(u32),
}

pub const QUANTITY: Type = Type::Named("kubernetes.Quantity");
pub const URL: Type = Type::Named("kubernetes.URL");
pub const SEMVER: Type = Type::Named("kubernetes.Semver");
pub const FORMAT: Type = Type::Named("kubernetes.NamedFormat");
pub const IP: Type = Type::Named("net.IP");
pub const CIDR: Type = Type::Named("net.CIDR");
pub const AUTHORIZER: Type = Type::Named("kubernetes.authorization.Authorizer");
pub const PATH_CHECK: Type = Type::Named("kubernetes.authorization.PathCheck");
pub const GROUP_CHECK: Type = Type::Named("kubernetes.authorization.GroupCheck");
pub const RESOURCE_CHECK: Type = Type::Named("kubernetes.authorization.ResourceCheck");
pub const DECISION: Type = Type::Named("kubernetes.authorization.Decision");
pub const JSON_PATCH: Type = Type::Named("JSONPatch");

/// The types of libraries. Their names can also be used in expressions.
pub const NAMED: &[Type] =
    &[QUANTITY, URL, SEMVER, FORMAT, IP, CIDR, AUTHORIZER, PATH_CHECK, GROUP_CHECK, RESOURCE_CHECK, DECISION];

impl Type {
    pub fn list(of: Type) -> Type {
        Type::List(Arc::new(of))
    }

    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new((key, value)))
    }

    pub fn optional(of: Type) -> Type {
        Type::Optional(Arc::new(of))
    }

    pub fn is_dyn(&self) -> bool {
        matches!(self, Type::Dyn | Type::Any)
    }

    fn is_dyn_or_error(&self) -> bool {
        self.is_dyn() || *self == Type::Error
    }

    /// The type that a name refers to when it is used as a value.
    pub fn named(name: &str) -> Option<Type> {
        Some(match name {
            "bool" => Type::Bool,
            "bytes" => Type::Bytes,
            "double" => Type::Double,
            "google.protobuf.Duration" => Type::Duration,
            "google.protobuf.Timestamp" => Type::Timestamp,
            "int" => Type::Int,
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "null_type" => Type::Null,
            "string" => Type::String,
            "type" => Type::Type(Arc::new(Type::Dyn)),
            "uint" => Type::Uint,
            "optional_type" => Type::optional(Type::Dyn),
            _ => NAMED.iter().find(|of| matches!(of, Type::Named(known) if *known == name))?.clone(),
        })
    }

    /// The name of the type without its parameters.
    pub fn name(&self) -> &str {
        match self {
            Type::Error => "!error!",
            Type::Dyn | Type::Unknown(_) => "dyn",
            Type::Any => "any",
            Type::Null => "null_type",
            Type::Bool => "bool",
            Type::Int => "int",
            Type::Uint => "uint",
            Type::Double => "double",
            Type::String => "string",
            Type::Bytes => "bytes",
            Type::Duration => "google.protobuf.Duration",
            Type::Timestamp => "google.protobuf.Timestamp",
            Type::Type(_) => "type",
            Type::List(_) => "list",
            Type::Map(_) => "map",
            Type::Optional(_) => "optional_type",
            Type::Object(object) => &object.name,
            Type::Made(name) => name,
            Type::Named(name) => name,
        }
    }

    fn parameters(&self) -> [Option<&Type>; 2] {
        match self {
            Type::Type(of) | Type::List(of) | Type::Optional(of) => [Some(of), None],
            Type::Map(of) => [Some(&of.0), Some(&of.1)],
            _ => [None, None],
        }
    }
}

/// Prints the type with its parameters: `map(string, list(int))`.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self.parameters() {
            [Some(key), Some(value)] => write!(f, "({key}, {value})"),
            [Some(of), None] => write!(f, "({of})"),
            _ => Ok(()),
        }
    }
}

/// Prints the type as in the messages of the type checker, which use shorter names for some types.
pub struct Short<'t>(pub &'t Type);

impl fmt::Display for Short<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Type::Null => "null",
            Type::Duration => "duration",
            Type::Timestamp => "timestamp",
            of => of.name(),
        })?;
        match self.0.parameters() {
            [Some(key), Some(value)] => write!(f, "({}, {})", Short(key), Short(value)),
            [Some(of), None] => write!(f, "({})", Short(of)),
            _ => Ok(()),
        }
    }
}

/// The types that have been inferred for type variables.
#[derive(Debug)]
pub struct Known {
    types: Vec<Option<Type>>,
    /// The previous values of changed type variables, so that a failed attempt can be undone.
    changes: Vec<(u32, Option<Type>)>,
    /// The steps that remain.
    steps: Cell<usize>,
}

/// The maximum number of nodes in a type. The size of a type can double with each enclosing map: `{type(a): a}`.
const MAX_TYPE_SIZE: usize = 1000;
/// The number of type nodes that may be visited for any expression, and for each of its nodes. A limit is needed
/// because types can grow without a check when their type variables are inferred later. It depends on the size of the
/// expression because an object can have thousands of short ones.
const BASE_STEPS: usize = 4096;
const STEPS_PER_NODE: usize = 64;
/// The maximum for the longest expressions. A step can allocate a node.
const MAX_STEPS: usize = 2_000_000;

impl Known {
    /// Starts the inference for an expression with this many nodes.
    pub fn for_nodes(count: usize) -> Known {
        let steps = (BASE_STEPS + STEPS_PER_NODE * count).min(MAX_STEPS);
        Known { types: Vec::new(), changes: Vec::new(), steps: Cell::new(steps) }
    }

    /// Counts a step at this depth of a recursion. Returns false if none are left. A recursion that is deeper than the
    /// largest type takes all steps: type variables can form a chain that is as long as the expression.
    fn step(&self, depth: usize) -> bool {
        self.steps.set(if depth > MAX_TYPE_SIZE { 0 } else { self.steps.get().saturating_sub(1) });
        !self.is_exhausted()
    }

    /// Whether type inference was aborted because the types are too large.
    pub fn is_exhausted(&self) -> bool {
        self.steps.get() == 0
    }

    /// Whether the type has too many nodes.
    pub fn is_too_large(&self, of: &Type) -> bool {
        fn exceeds(known: &Known, of: &Type, left: &mut usize) -> bool {
            if *left == 0 || !known.step(0) {
                return true;
            }
            *left -= 1;
            match of {
                Type::Unknown(id) => known.find(*id).is_some_and(|of| exceeds(known, of, left)),
                _ => of.parameters().into_iter().flatten().any(|of| exceeds(known, of, left)),
            }
        }
        exceeds(self, of, &mut MAX_TYPE_SIZE.clone())
    }

    pub fn fresh(&mut self) -> Type {
        self.types.push(None);
        Type::Unknown(self.types.len() as u32 - 1)
    }

    fn find(&self, id: u32) -> Option<&Type> {
        self.types.get(id as usize)?.as_ref()
    }

    fn set(&mut self, id: u32, of: Type) {
        let before = self.types[id as usize].replace(of);
        self.changes.push((id, before));
    }

    /// Whether all pairs of types match. Inferred type variables are only kept if they do.
    pub fn all_fit<'t>(&mut self, mut pairs: impl Iterator<Item = (&'t Type, &'t Type)>) -> bool {
        let begin = self.changes.len();
        let fit = pairs.all(|(a, b)| self.unify(a, b, 0));
        if !fit {
            for (id, before) in self.changes.drain(begin..).rev() {
                self.types[id as usize] = before;
            }
        }
        fit
    }

    pub fn fit(&mut self, a: &Type, b: &Type) -> bool {
        self.all_fit([(a, b)].into_iter())
    }

    fn unify(&mut self, a: &Type, b: &Type, depth: usize) -> bool {
        if !self.step(depth) {
            return false;
        }
        if let Type::Unknown(id) = b {
            let (valid, known) = self.learn(a, b, *id, depth);
            if valid || known {
                return valid;
            }
        }
        if let Type::Unknown(id) = a {
            return self.learn(b, a, *id, depth).0;
        }
        if a.is_dyn_or_error() || b.is_dyn_or_error() {
            return true;
        }
        let nullable = |of: &Type| {
            matches!(
                of,
                Type::Null
                    | Type::Object(_)
                    | Type::Made(_)
                    | Type::Named(_)
                    | Type::Optional(_)
                    | Type::Duration
                    | Type::Timestamp
            )
        };
        match (a, b) {
            (Type::Null, other) | (other, Type::Null) => nullable(other),
            (Type::Type(_), Type::Type(_)) => true,
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => self.unify(a, b, depth + 1),
            (Type::Map(a), Type::Map(b)) => self.unify(&a.0, &b.0, depth + 1) && self.unify(&a.1, &b.1, depth + 1),
            (a, b) => a == b,
        }
    }

    /// Whether the type variable can have this type, and whether its type was already known.
    fn learn(&mut self, of: &Type, unknown: &Type, id: u32, depth: usize) -> (bool, bool) {
        if of == unknown {
            return (true, true);
        }
        if let Some(known) = self.find(id).cloned() {
            if *of == known {
                return (true, true);
            }
            if !self.unify(of, &known, depth + 1) {
                return (false, true);
            }
            let general = if is_as_general(of, &known) { of.clone() } else { known };
            if !self.occurs(id, &general, depth) {
                self.set(id, general);
            }
            return (true, true);
        }
        let valid = !self.occurs(id, of, depth);
        if valid {
            self.set(id, of.clone());
        }
        (valid, false)
    }

    /// Whether the type variable occurs in the type that it would be assigned (occurs check).
    fn occurs(&self, id: u32, within: &Type, depth: usize) -> bool {
        if !self.step(depth) {
            return true;
        }
        let occurs = |of| self.occurs(id, of, depth + 1);
        match within {
            Type::Unknown(other) => *other == id || self.find(*other).is_some_and(occurs),
            _ => within.parameters().into_iter().flatten().any(occurs),
        }
    }

    /// Replaces type variables by their inferred types. `finally`: the remaining ones become `dyn`.
    pub fn substitute(&self, of: &Type, finally: bool) -> Type {
        self.substitute_at(of, finally, 0)
    }

    fn substitute_at(&self, of: &Type, finally: bool, depth: usize) -> Type {
        if !self.step(depth) {
            return Type::Dyn;
        }
        let inner = |of| self.substitute_at(of, finally, depth + 1);
        match of {
            Type::Unknown(id) => match self.find(*id) {
                Some(of) => inner(of),
                None if finally => Type::Dyn,
                None => of.clone(),
            },
            Type::List(of) => Type::list(inner(of)),
            Type::Optional(of) => Type::optional(inner(of)),
            Type::Type(of) => Type::Type(Arc::new(inner(of))),
            Type::Map(of) => Type::map(inner(&of.0), inner(&of.1)),
            _ => of.clone(),
        }
    }

    /// Returns the more general of two matching types.
    pub fn join(&mut self, a: &Type, b: &Type) -> Option<Type> {
        let fit = self.fit(a, b);
        fit.then(|| if is_as_general(a, b) { a.clone() } else { b.clone() })
    }
}

fn is_as_general(a: &Type, b: &Type) -> bool {
    let is_open = |of: &Type| of.is_dyn() || matches!(of, Type::Unknown(_));
    if is_open(a) {
        return true;
    }
    if is_open(b) {
        return false;
    }
    match (a, b) {
        (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => is_as_general(a, b),
        (Type::Map(a), Type::Map(b)) => is_as_general(&a.0, &b.0) && is_as_general(&a.1, &b.1),
        (Type::Type(_), Type::Type(_)) => true,
        (a, b) => a == b,
    }
}
