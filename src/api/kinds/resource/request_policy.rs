//! Validates the `requestPolicy` of a device capacity: the amounts that a claim may consume.

use serde_json::Value;

use crate::resource::claims::{bounded, unique};
use kontiki_values::field::{Errors, Path};
use kontiki_values::object::Fields;
use kontiki_values::quantity::Quantity;

const MAX_OPTIONS: usize = 10;
/// The largest 64-bit integer, in billionths.
const MAX_INTEGER_NANOS: i128 = i64::MAX as i128 * 1_000_000_000;

fn amount(value: &Value) -> Option<Quantity> {
    Quantity::parse(value.as_str()?).ok()
}

/// Validates the request policy of a capacity that several allocations can share.
pub(super) fn check_policy(policy: &Value, capacity: &Value, path: &Path<'_>, errors: &mut Errors) {
    let options = policy.list_at(&["validValues"]);
    let range = policy.at(&["validRange"]);
    let default = policy.at(&["default"]);
    match (options.is_empty(), range) {
        (true, None) => {}
        (false, Some(_)) => errors.forbidden(
            path,
            "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time",
        ),
        (false, None) => match default {
            None => errors.required(&path.child("default"), "required when validValues is defined"),
            Some(default) => check_options(options, default, capacity, &path.child("validValues"), errors),
        },
        (true, Some(range)) => match default {
            None => errors.required(&path.child("default"), "required when validRange is defined"),
            Some(default) => check_range(range, default, capacity, &path.child("validRange"), errors),
        },
    }
}

fn nanos(value: &Value) -> i128 {
    amount(value).map_or(0, |amount| amount.nanos())
}

fn check_options(options: &[Value], default: &Value, capacity: &Value, path: &Path<'_>, errors: &mut Errors) {
    for (i, pair) in options.windows(2).enumerate().filter(|(_, pair)| nanos(&pair[0]) > nanos(&pair[1])) {
        errors.invalid(&path.index(i + 1), &pair[1], "values must be sorted in ascending order");
    }
    bounded(options, MAX_OPTIONS, path, errors, |option, path, errors| {
        if nanos(option) > nanos(capacity) {
            let detail = format!("option is larger than capacity value: {}", text(capacity));
            errors.invalid(path, option, detail);
        }
    });
    let is_within_limit = options.len() <= MAX_OPTIONS;
    if is_within_limit {
        unique(options, path, errors, |option| amount(option).map_or(0, |amount| amount.value()).to_string());
    }
    if !(is_within_limit && options.iter().any(|option| nanos(option) == nanos(default))) {
        errors.invalid(path, default, "default value is not valid according to the requestPolicy");
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("0")
}

fn check_range(range: &Value, default: &Value, capacity: &Value, path: &Path<'_>, errors: &mut Errors) {
    let Some(min) = range.at(&["min"]) else {
        return errors.required(&path.child("min"), "required when validRange is defined");
    };
    let mut reject_if = |is_invalid: bool, field: &str, value: &Value, detail: String| {
        if is_invalid {
            errors.invalid(&path.child(field), value, detail);
        }
    };
    let larger = |what: &str| format!("{what} is larger than capacity value: {}", text(capacity));
    let min_nanos = nanos(min);
    let capacity_nanos = nanos(capacity);
    reject_if(min_nanos > capacity_nanos, "min", min, larger("min"));
    reject_if(nanos(default) < min_nanos, "min", default, format!("default is less than min: {}", text(min)));
    let max = range.at(&["max"]);
    if let Some(max) = max {
        reject_if(min_nanos > nanos(max), "max", min, format!("min is larger than max: {}", text(max)));
        reject_if(nanos(max) > capacity_nanos, "max", max, larger("max"));
        reject_if(nanos(default) > nanos(max), "max", default, format!("default is more than max: {}", text(max)));
    }

    let Some(step) = range.at(&["step"]) else { return };
    let (Some(start), Some(step_size)) = (amount(min), amount(step)) else { return };
    if step_size.signum() <= 0 {
        return reject_if(true, "step", step, "must be greater than zero".into());
    }
    if min_nanos.saturating_add(step_size.nanos()) > capacity_nanos {
        let added = start.plus(&step_size);
        reject_if(true, "step", step, larger(&format!("one step {added}")));
    }

    // kube-scheduler computes steps with 64-bit integers, in which a step of 2^64 is zero.
    let mut fits_integers = true;
    for (field, value) in [("default", Some(default)), ("min", Some(min)), ("max", max), ("step", Some(step))] {
        let Some(value) = value else { continue };
        let detail = match nanos(value) {
            ..0 => "must be greater than or equal to 0".to_owned(),
            0..=MAX_INTEGER_NANOS => continue,
            _ => format!("must not be larger than {}", i64::MAX),
        };
        reject_if(true, field, value, detail);
        fits_integers = false;
    }
    if !fits_integers {
        return;
    }

    for value in [Some(default), max].into_iter().flatten() {
        let distance = amount(value).map_or(0, |amount| amount.value()).saturating_sub(start.value());
        let is_off_step = distance.checked_rem(step_size.value()).is_some_and(|rest| rest != 0);
        let detail = format!("value is not a multiple of a given step ({}) from ({})", text(step), text(min));
        reject_if(is_off_step, "step", value, detail);
    }
}
