//! CEL expressions of admission webhooks and policies: their variables, and error messages worded like
//! kube-apiserver's.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::fmt;

use kontiki_api::cel::{self, Access, Composed, Output, Program, RunError, Scope, Variables};
use kontiki_api::selector::{FieldSelector, LabelSelector};
use kontiki_auth::authorize::{Denial, ResourceOrPath};
use kontiki_auth::{Attributes, Decision, User};
use kontiki_base::request::info::Selectors;
use kontiki_outgoing::external::Decided;
use serde_json::Value;

use super::Operation;
use super::matching::Form;
use super::subject::Subject;

/// An expression that was compiled when its configuration was read, or its compilation error.
#[derive(Debug)]
pub struct Expression {
    pub text: String,
    program: Result<Program, String>,
}

/// The reason for a failed expression.
#[derive(Debug, PartialEq)]
pub enum Fault {
    /// The cost budget is exhausted, so no further expressions run.
    Budget,
    Compilation(String),
    Expression(String),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Budget => {
                "validation failed due to running out of cost budget, no further validation rules will be run"
            }
            Fault::Compilation(text) | Fault::Expression(text) => text,
        })
    }
}

impl Expression {
    pub fn compile(text: &str, scope: &Scope, output: Output) -> Expression {
        let program = cel::compile(text, scope, output).map_err(|problem| problem.to_string());
        Expression { text: text.to_owned(), program }
    }

    /// Runs the expression. Its cost, including the variables that it evaluates, is deducted from the budget.
    pub fn run<'d>(&'d self, variables: &Composed<'d, '_>, budget: &mut u64) -> Result<cel::Value<'d>, Fault> {
        let program = self.program.as_ref();
        let program = program.map_err(|why| Fault::Compilation(format!("compilation error: {why}")))?;
        let result = program.run(variables, budget);
        match (budget.checked_sub(variables.take_cost()), result) {
            (None, _) | (_, Err(RunError::OutOfBudget)) => {
                *budget = 0;
                Err(Fault::Budget)
            }
            (Some(rest), result) => {
                *budget = rest;
                result.map_err(|why| Fault::Expression(format!("expression '{}' resulted in error: {why}", self.text)))
            }
        }
    }
}

/// The input of all expressions about one write, in the version that matches the webhook or policy.
pub struct Inputs<'d> {
    subject: &'d Subject<'d>,
    form: &'d Form,
    object: Option<Cow<'d, Value>>,
    old: Option<Cow<'d, Value>>,
    request: OnceCell<Value>,
    request_in_conditions: OnceCell<Value>,
    authorizer: Asker<'d>,
}

impl<'d> Inputs<'d> {
    /// `object` is in the stored version, or `None` for deletions.
    pub fn new(subject: &'d Subject<'d>, form: &'d Form, object: Option<&'d Value>) -> Decided<Inputs<'d>> {
        let request = subject.request;
        Ok(Inputs {
            subject,
            form,
            object: object.map(|object| subject.show(object, form)).transpose()?,
            old: subject.old.map(|old| subject.show(old, form)).transpose()?,
            request: OnceCell::new(),
            request_in_conditions: OnceCell::new(),
            authorizer: Asker(request),
        })
    }

    pub fn operation(&self) -> Operation {
        self.subject.operation
    }

    /// The object as expressions see it.
    pub fn object(&self) -> Option<&Value> {
        self.object.as_deref()
    }

    /// The `request` variable, with the matched kind and resource. As in kube-apiserver, match conditions instead see the
    /// resource that the client used.
    fn request(&self, is_match_condition: bool) -> &Value {
        let requested = self.subject.form();
        // The kinds alone don't tell: all versions of a resource share the kind `Scale`.
        if self.form.kind == requested.kind && self.form.resource == requested.resource {
            self.subject.description()
        } else if is_match_condition {
            let form = || Form { resource: requested.resource.clone(), kind: self.form.kind.clone() };
            self.request_in_conditions.get_or_init(|| self.subject.describe(&form()))
        } else {
            self.request.get_or_init(|| self.subject.describe(self.form))
        }
    }

    /// `None` for Namespace objects and cluster-scoped objects.
    fn namespace(&self) -> Result<Option<&Value>, RunError> {
        let subject = self.subject;
        if subject.namespace().is_empty() || &*subject.form().kind.kind == "Namespace" {
            return Ok(None);
        }
        subject.namespace_object().map(Some).map_err(|error| RunError::new(error.message))
    }
}

/// The variables of expressions, except those that a policy defines itself.
pub struct Bindings<'d> {
    pub inputs: &'d Inputs<'d>,
    pub params: Option<&'d Value>,
    /// Match conditions have no `namespaceObject`, and their own `request`.
    pub is_match_condition: bool,
}

impl<'d> Variables<'d> for Bindings<'d> {
    fn get(&self, name: &str) -> Result<Option<cel::Value<'d>>, RunError> {
        let inputs = self.inputs;
        let json = |value: Option<&'d Value>| value.map_or_else(cel::Value::null, cel::Value::json);
        Ok(Some(match name {
            "object" => json(inputs.object()),
            "oldObject" => json(inputs.old.as_deref()),
            "params" => json(self.params),
            "request" => json(Some(inputs.request(self.is_match_condition))),
            "namespaceObject" => json(if self.is_match_condition { None } else { inputs.namespace()? }),
            "authorizer" => cel::Value::authorizer(&inputs.authorizer),
            "authorizer.requestResource" => {
                let subject = inputs.subject;
                let resource = &subject.form().resource;
                let access = Access {
                    group: resource.group.to_string(),
                    resource: resource.plural.to_string(),
                    subresource: subject.request.info.subresource.clone(),
                    namespace: subject.namespace().to_owned(),
                    name: subject.name().to_owned(),
                    ..Access::default()
                };
                cel::Value::resource_check(&inputs.authorizer, access)
            }
            _ => return Ok(None),
        }))
    }
}

/// The `authorizer` variable: checks the permissions of the request's user or of a service account.
struct Asker<'a>(&'a super::Attributes<'a>);

impl cel::Authorizer for Asker<'_> {
    fn check(&self, asked: &Access) -> cel::Decision {
        let account = asked.service_account.as_ref().map(|(namespace, name)| User::of_account(namespace, name));
        let what = match &asked.path {
            Some(path) => ResourceOrPath::Path(path),
            None => ResourceOrPath::Resource {
                group: &asked.group,
                resource: &asked.resource,
                subresource: &asked.subresource,
                namespace: &asked.namespace,
                name: &asked.name,
            },
        };
        // Invalid selectors are ignored, so the check is for all objects and thus stricter.
        let selectors = Selectors {
            fields: asked.field_selector.as_deref().map(FieldSelector::parse).and_then(Result::ok).unwrap_or_default(),
            labels: asked.label_selector.as_deref().map(LabelSelector::parse).and_then(Result::ok).unwrap_or_default(),
        };
        let user = account.as_ref().unwrap_or(self.0.user);
        let attributes = Attributes { selectors: &selectors, ..Attributes::new(user, &asked.verb, what) };
        match self.0.authorize(&attributes) {
            Decision::Allow(grant) => {
                let reason = grant.map(|grant| grant.to_string()).unwrap_or_default();
                cel::Decision { allowed: true, reason, error: None }
            }
            Decision::Deny(Denial { reason, error, .. }) => cel::Decision { allowed: false, reason, error },
        }
    }
}
