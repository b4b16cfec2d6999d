//! Match conditions: the `matchConditions` of a webhook or policy, which decide whether it applies to a write.

use kontiki_api::cel::{Composed, MATCH_CONDITIONS_BUDGET, Output, Scope};
use kontiki_api::object::Fields;
use serde_json::Value;

use super::expressions::{Expression, Fault};

#[derive(Debug)]
pub struct Conditions {
    expressions: Vec<Expression>,
    /// `failurePolicy: Fail`: the write is rejected if a condition can't be evaluated.
    fail: bool,
}

impl Conditions {
    /// `of` is the object with the fields `matchConditions` and `failurePolicy`.
    pub fn compile(of: &Value, scope: &Scope) -> Conditions {
        let conditions = of.list_at(&["matchConditions"]).iter();
        let expressions = conditions.map(|it| Expression::compile(it.text_at(&["expression"]), scope, Output::Bool));
        Conditions { expressions: expressions.collect(), fail: of.text_at(&["failurePolicy"]) != "Ignore" }
    }

    pub fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    /// Whether all conditions are true. If one is false, errors of the others are ignored.
    ///
    /// # Errors
    /// A condition can't be evaluated, and `failurePolicy` is `Fail`.
    pub fn hold<'d>(&'d self, variables: &Composed<'d, '_>) -> Result<bool, Fault> {
        let mut budget = MATCH_CONDITIONS_BUDGET;
        let mut errors: Vec<Fault> = Vec::new();
        for expression in &self.expressions {
            match expression.run(variables, &mut budget) {
                Ok(value) if value.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(fault @ Fault::Budget) => {
                    errors = vec![fault];
                    break;
                }
                Err(fault) if errors.contains(&fault) => {}
                Err(fault) => errors.push(fault),
            }
        }
        match errors.len() {
            0 => Ok(true),
            _ if !self.fail => Ok(false),
            1 => Err(errors.remove(0)),
            _ => {
                let texts: Vec<String> = errors.iter().map(Fault::to_string).collect();
                Err(Fault::Expression(format!("[{}]", texts.join(", "))))
            }
        }
    }
}
