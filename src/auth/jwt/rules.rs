//! Derives a user from the claims of a token, with the rules of an issuer in `AuthenticationConfiguration`.

use kontiki_api::cel::{Budget, Program, RUNTIME_BUDGET, Value as Cel};
use kontiki_api::codec::json::kind_of;
use serde_json::{Map, Number, Value, json};

use super::configuration::Issuer;
use crate::{CREDENTIAL_ID, User};

pub type Claims = Map<String, Value>;

/// The compiled rules of an issuer.
#[derive(Debug)]
pub struct Rules {
    pub issuer: Issuer,
    pub username: Mapping,
    pub groups: Option<Mapping>,
    pub uid: Option<Mapping>,
    pub extra: Vec<Extra>,
    /// Claims and the values that they must have.
    pub required: Vec<(String, String)>,
    pub claim_checks: Vec<Check>,
    pub user_checks: Vec<Check>,
}

/// Where an attribute of the user comes from.
#[derive(Debug)]
pub enum Mapping {
    Claim { name: String, prefix: String },
    Expression(String, Program),
}

#[derive(Debug)]
pub struct Extra {
    pub key: String,
    pub expression: String,
    pub program: Program,
}

/// A condition for tokens or users.
#[derive(Debug)]
pub struct Check {
    pub expression: String,
    pub message: String,
    pub program: Program,
}

/// Evaluates expressions that share a budget.
struct Run<'d> {
    variable: &'static str,
    value: &'d Value,
    budget: Budget,
}

impl<'d> Run<'d> {
    fn new(variable: &'static str, value: &'d Value) -> Run<'d> {
        Run { variable, value, budget: Budget::new(RUNTIME_BUDGET) }
    }

    fn evaluate(&mut self, expression: &str, program: &'d Program) -> Result<Cel<'d>, String> {
        let variables = [(self.variable, Cel::json(self.value))];
        let result = program.run_within(&variables, &mut self.budget);
        let result = result.map_err(|limit| format!("expression '{expression}' {limit}"))?;
        result.map_err(|error| format!("expression '{expression}' resulted in error: {error}"))
    }

    fn check(&mut self, check: &'d Check) -> Result<(), String> {
        let Check { expression, message, program } = check;
        match self.evaluate(expression, program)?.as_bool() {
            Some(true) => Ok(()),
            Some(false) => Err(format!("validation expression '{expression}' failed: {message}")),
            None => Err("validation expression must return a boolean".into()),
        }
    }
}

const NOT_TEXTS: &str = "expression must return a string or a list of strings";

/// Converts the result of an expression to a list. Empty texts are omitted.
fn texts(result: &Cel<'_>) -> Result<Vec<String>, String> {
    let texts = match result.to_json().map_err(|error| error.to_string())? {
        Value::Null => Vec::new(),
        Value::String(text) => vec![Value::String(text)],
        Value::Array(list) => list,
        _ => return Err(NOT_TEXTS.into()),
    };
    let text = |value| match value {
        Value::String(text) => Ok(text),
        _ => Err(NOT_TEXTS.to_owned()),
    };
    let texts = texts.into_iter().map(text).collect::<Result<Vec<_>, _>>()?;
    Ok(texts.into_iter().filter(|text| !text.is_empty()).collect())
}

fn text_claim<'c>(claims: &'c Claims, name: &str) -> Result<&'c str, String> {
    let claim = claims.get(name).ok_or("claim not present")?;
    claim.as_str().ok_or_else(|| format!("json: cannot unmarshal {} into Go value of type string", kind_of(claim)))
}

/// Go decodes all numbers as floats, and expressions depend on it.
fn with_floats(value: &Value) -> Value {
    match value {
        Value::Number(number) => {
            number.as_f64().and_then(Number::from_f64).map_or_else(|| value.clone(), Value::Number)
        }
        Value::Array(items) => items.iter().map(with_floats).collect(),
        Value::Object(fields) => {
            Value::Object(fields.iter().map(|(name, value)| (name.clone(), with_floats(value))).collect())
        }
        other => other.clone(),
    }
}

impl Rules {
    /// Returns the user that the claims of a verified token describe. Errors are those of kube-apiserver.
    pub fn user(&self, claims: &Claims) -> Result<User, String> {
        let value = if self.uses_expressions() { with_floats(&Value::Object(claims.clone())) } else { Value::Null };
        let mut run = Run::new("claims", &value);
        let mut user = User {
            name: self.username(claims, &mut run)?,
            groups: self.groups(claims, &mut run)?,
            uid: self.uid(claims, &mut run)?,
            ..User::default()
        };
        if let Some(id) = claims.get("jti").and_then(Value::as_str).filter(|id| !id.is_empty()) {
            user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for Extra { key, expression, program } in &self.extra {
            let wrong = |error| format!("oidc: error evaluating extra claim expression: {expression}: {error}");
            let values = texts(&run.evaluate(expression, program)?).map_err(wrong)?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        for (name, wanted) in &self.required {
            if !claims.contains_key(name) {
                return Err(format!("oidc: required claim {name} not present in ID token"));
            }
            let value = text_claim(claims, name).map_err(|error| format!("oidc: parse claim {name}: {error}"))?;
            if value != wanted {
                let why = format!("Got = {value}, want = {wanted}");
                return Err(format!("oidc: required claim {name} value does not match. {why}"));
            }
        }
        for check in &self.claim_checks {
            let failed = |error| format!("oidc: error evaluating claim validation expression: {error}");
            run.check(check).map_err(failed)?;
        }
        if !self.user_checks.is_empty() {
            let User { name, uid, groups, extra, .. } = &user;
            let value = json!({ "username": name, "uid": uid, "groups": groups, "extra": extra });
            let mut run = Run::new("user", &value);
            for check in &self.user_checks {
                let failed = |error| format!("oidc: error evaluating user info validation rule: {error}");
                run.check(check).map_err(failed)?;
            }
        }
        Ok(user.authenticated())
    }

    fn uses_expressions(&self) -> bool {
        let mapped = [Some(&self.username), self.groups.as_ref(), self.uid.as_ref()];
        let by_expression = |mapping: &Mapping| matches!(mapping, Mapping::Expression(..));
        !self.extra.is_empty() || !self.claim_checks.is_empty() || mapped.into_iter().flatten().any(by_expression)
    }

    fn username<'d>(&'d self, claims: &Claims, run: &mut Run<'d>) -> Result<String, String> {
        match &self.username {
            Mapping::Expression(expression, program) => {
                let wrong = |error| format!("oidc: error evaluating username claim expression: {error}");
                let name = run.evaluate(expression, program).map_err(wrong)?;
                match name.as_str() {
                    None => Err(wrong("username claim expression must return a string".into())),
                    Some("") => Err("oidc: empty username via CEL expression is not allowed".into()),
                    Some(name) => Ok(name.to_owned()),
                }
            }
            Mapping::Claim { name, prefix } => {
                let wrong = |error| format!("oidc: parse username claims {name:?}: {error}");
                let value = text_claim(claims, name).map_err(wrong)?;
                // A provider that says whether it has verified the address must have done so.
                if name == "email"
                    && let Some(verified) = claims.get("email_verified")
                {
                    match verified {
                        Value::Bool(true) => {}
                        Value::Bool(false) => return Err("oidc: email not verified".into()),
                        other => {
                            let why = format!("json: cannot unmarshal {} into Go value of type bool", kind_of(other));
                            return Err(format!("oidc: parse 'email_verified' claim: {why}"));
                        }
                    }
                }
                Ok(format!("{prefix}{value}"))
            }
        }
    }

    fn groups<'d>(&'d self, claims: &Claims, run: &mut Run<'d>) -> Result<Vec<String>, String> {
        match &self.groups {
            None => Ok(Vec::new()),
            Some(Mapping::Expression(expression, program)) => {
                let groups = run.evaluate(expression, program).and_then(|result| texts(&result));
                groups.map_err(|error| format!("oidc: error evaluating group claim expression: {error}"))
            }
            Some(Mapping::Claim { name, prefix }) => {
                let prefixed = |value: &Value| value.as_str().map(|group| format!("{prefix}{group}"));
                let groups = match claims.get(name) {
                    None | Some(Value::Null) => Some(Vec::new()),
                    Some(Value::Array(groups)) => groups.iter().map(prefixed).collect(),
                    Some(group) => prefixed(group).map(|group| vec![group]),
                };
                groups.ok_or_else(|| {
                    format!("oidc: parse groups claim {name:?}: it is neither a string nor a list of strings")
                })
            }
        }
    }

    fn uid<'d>(&'d self, claims: &Claims, run: &mut Run<'d>) -> Result<String, String> {
        match &self.uid {
            None => Ok(String::new()),
            Some(Mapping::Claim { name, .. }) => {
                let wrong = |error| format!("oidc: parse uid claim {name:?}: {error}");
                text_claim(claims, name).map(str::to_owned).map_err(wrong)
            }
            Some(Mapping::Expression(expression, program)) => {
                let wrong = |error| format!("oidc: error evaluating uid claim expression: {error}");
                let uid = run.evaluate(expression, program).map_err(wrong)?;
                let uid = uid.as_str().map(str::to_owned);
                uid.ok_or_else(|| wrong("uid claim expression must return a string".into()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_api::field::Errors;
    use kontiki_outgoing::egress::Egress;

    use super::super::configuration::AuthenticationConfiguration;
    use super::*;
    use kontiki_base::config::file::File;

    /// Returns the user for claims under the rules of `jwt[0]` without its issuer.
    fn user(rules: &str, claims: Value) -> Result<User, String> {
        let content = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n- issuer: {{url: \
             'https://a', audiences: [b]}}\n{rules}"
        );
        let mut errors = Errors::default();
        let file = File { flag: "", path: Default::default(), fix: "" };
        let parsed = AuthenticationConfiguration::decode(&file, content.as_bytes()).unwrap();
        let compiled = parsed.compile_with(&Egress::default(), &[], &mut errors);
        assert!(errors.is_empty(), "{:?}", errors.kept());
        let Value::Object(claims) = claims else { panic!("not an object") };
        compiled[0].user(&claims)
    }

    #[test]
    fn claims_are_mapped_with_prefixes() {
        let rules = "  claimMappings:\n    username: {claim: email, prefix: 'x:'}\n    groups: {claim: roles, prefix: 'g:'}\n    uid: {claim: id}\n  claimValidationRules: [{claim: hd, requiredValue: corp}]\n";
        let claims = json!({"email": "a@b", "roles": ["dev", "ops"], "id": "7", "hd": "corp", "jti": "t"});
        let with = |field: &str, value: Value| {
            let mut claims = claims.clone();
            claims[field] = value;
            user(rules, claims)
        };
        let found = with("email_verified", true.into()).unwrap();
        assert_eq!((found.name.as_str(), found.uid.as_str()), ("x:a@b", "7"));
        assert_eq!(found.groups, ["g:dev", "g:ops", "system:authenticated"]);
        assert_eq!(found.extra[CREDENTIAL_ID], ["JTI=t"]);
        assert_eq!(with("roles", "dev".into()).unwrap().groups[0], "g:dev");
        for (field, value, expected) in [
            ("email_verified", json!(false), "oidc: email not verified"),
            ("email_verified", json!("true"), "oidc: parse 'email_verified' claim: json: cannot unmarshal string"),
            ("email", json!(["a"]), "oidc: parse username claims \"email\": json: cannot unmarshal array"),
            ("roles", json!([1]), "oidc: parse groups claim \"roles\""),
            ("hd", json!("other"), "oidc: required claim hd value does not match. Got = other, want = corp"),
        ] {
            let error = with(field, value).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn expressions_see_claims_and_the_user() {
        let rules = "  claimMappings:\n    username: {expression: 'claims.sub + \":\" + claims.org.name'}\n    groups: {expression: 'claims.roles.split(\",\")'}\n    uid: {expression: 'string(claims.id)'}\n    extra: [{key: a.b/c, valueExpression: claims.x__dot__y}, {key: a.b/d, valueExpression: '\"\"'}]\n  claimValidationRules: [{expression: 'claims.exp - claims.nbf <= 86400.0', message: too long}]\n  userValidationRules: [{expression: \"!user.username.startsWith('system:')\", message: reserved}]\n";
        let claims = |sub: &str, exp: i64| json!({"sub": sub, "org": {"name": "o"}, "roles": "a,b,", "id": 5, "x.y": ["z", ""], "nbf": 1, "exp": exp});
        let found = user(rules, claims("s", 2)).unwrap();
        assert_eq!((found.name.as_str(), found.uid.as_str()), ("s:o", "5"));
        assert_eq!(found.groups, ["a", "b", "system:authenticated"]);
        assert_eq!(found.extra, [("a.b/c".to_owned(), vec!["z".to_owned()])].into());
        for (claims, expected) in [
            (
                claims("s", 100_000),
                "oidc: error evaluating claim validation expression: validation expression 'claims.exp - claims.nbf <= 86400.0' failed: too long",
            ),
            (
                claims("system", 2),
                "oidc: error evaluating user info validation rule: validation expression '!user.username.startsWith('system:')' failed: reserved",
            ),
            (
                json!({}),
                "oidc: error evaluating username claim expression: expression 'claims.sub + \":\" + claims.org.name' resulted in error: no such key: sub",
            ),
        ] {
            assert_eq!(user(rules, claims).unwrap_err(), expected);
        }
    }
}
