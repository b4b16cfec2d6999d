//! The composed variables of a policy (`variables.NAME`).

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;

use super::Program;
use super::run::{self, PER_CALL_LIMIT, Variables};
use super::value::{RunError, Value};
use super::work::{STEPS_PER_COST, Work};

/// The maximum depth of nested evaluations, in which one variable requires the next. At this depth, all variables that
/// a variable depends on are evaluated first, even if they turn out not to be needed. This way, no policy can overflow
/// the stack.
const MAX_DEPTH: u32 = 16;

/// The composed variables of a policy, in addition to the variables of the request. Each variable is evaluated on first
/// use, and its value is cached for all expressions of the policy.
pub struct Composed<'d, 'v> {
    base: &'v dyn Variables<'d>,
    programs: &'d [(String, Program)],
    values: Vec<OnceCell<Result<Value<'d>, RunError>>>,
    /// The cost of evaluations since the last [`Composed::take_cost`].
    cost: Cell<u64>,
    /// The number of visible variables: a variable can only use those declared before it.
    visible: Cell<usize>,
    /// The number of nested evaluations in progress.
    depth: Cell<u32>,
}

impl<'d, 'v> Composed<'d, 'v> {
    pub fn new(base: &'v dyn Variables<'d>, programs: &'d [(String, Program)]) -> Composed<'d, 'v> {
        Composed {
            base,
            programs,
            values: programs.iter().map(|_| OnceCell::new()).collect(),
            cost: Cell::new(0),
            visible: Cell::new(programs.len()),
            depth: Cell::new(0),
        }
    }

    /// Returns the cost of evaluating variables since the last call. The cost of a run doesn't include it, so the
    /// caller must subtract it from the budget.
    pub fn take_cost(&self) -> u64 {
        self.cost.take()
    }

    /// Returns the index of the last variable called `name` among the first `visible` variables.
    fn find(&self, name: &str, visible: usize) -> Option<usize> {
        let variable = name.strip_prefix("variables.")?;
        self.programs[..visible].iter().rposition(|(declared, _)| declared == variable)
    }

    fn value(&self, index: usize, work: &mut Work) -> Result<Value<'d>, RunError> {
        if let Some(value) = self.values[index].get() {
            return value.clone();
        }
        if self.depth.get() >= MAX_DEPTH {
            for needed in self.unevaluated_dependencies(index) {
                // kube-apiserver might not evaluate this variable, so it counts as work instead of cost.
                let cost_before = self.cost.take();
                self.run(needed, work);
                let cost = self.cost.replace(cost_before).min(PER_CALL_LIMIT);
                work.visit(cost as usize * STEPS_PER_COST)?;
            }
        }
        self.run(index, work).clone()
    }

    /// Evaluates a variable and caches the result.
    fn run(&self, index: usize, work: &mut Work) -> &Result<Value<'d>, RunError> {
        let (name, program) = &self.programs[index];
        let visible = self.visible.replace(index);
        self.depth.set(self.depth.get() + 1);
        let (result, cost) = run::run(&program.0.code, self, work);
        work.retain_values();
        self.depth.set(self.depth.get() - 1);
        self.visible.set(visible);
        self.cost.set(self.cost.get().saturating_add(cost));
        let failed = |error| RunError::new(format!("composited variable \"{name}\" fails to evaluate: {error}"));
        self.values[index].get_or_init(|| result.map_err(failed))
    }

    /// The unevaluated variables that a variable depends on, directly or indirectly, in order of declaration.
    fn unevaluated_dependencies(&self, index: usize) -> BTreeSet<usize> {
        let mut needed = BTreeSet::new();
        let mut pending = vec![index];
        while let Some(index) = pending.pop() {
            let (_, program) = &self.programs[index];
            for slot in &program.0.code.slots {
                let Some(dependency) = self.find(&slot.name, index) else { continue };
                let is_evaluated = self.values[dependency].get().is_some();
                if !is_evaluated && !needed.contains(&dependency) {
                    needed.insert(dependency);
                    pending.push(dependency);
                }
            }
        }
        needed
    }
}

impl<'d> Variables<'d> for Composed<'d, '_> {
    fn get(&self, name: &str) -> Result<Option<Value<'d>>, RunError> {
        self.get_counted(name, &mut Work::default())
    }

    fn get_counted(&self, name: &str, work: &mut Work) -> Result<Option<Value<'d>>, RunError> {
        if !name.starts_with("variables.") {
            return self.base.get(name);
        }
        let Some(index) = self.find(name, self.visible.get()) else { return Ok(None) };
        self.value(index, work).map(Some)
    }
}
