//! The errors for a policy that cannot mean what it says, which are the same on every way in.

use overlay_wire::policy::{DefaultPolicy, FilterRule, PolicyFile, RuleFault};

use crate::{ApiError, Code};

/// The most faults that one error names.
const MAX_NAMED: usize = 10;

/// Checks the rules of a policy that somebody has written. A stored policy is not checked, so that it still loads.
///
/// # Errors
/// When a rule cannot do what it says. The error names the first few.
pub fn check_rules(rules: &[FilterRule]) -> Result<(), ApiError> {
    let faults = RuleFault::find_all(rules);
    let Some(first) = faults.first().and_then(|fault| rules.get(fault.rule)) else { return Ok(()) };

    let what = match faults.len() {
        1 => format!("the rule `{first}` cannot do what it says"),
        count => format!("{count} rules cannot do what they say, beginning with `{first}`"),
    };
    let why = Vec::from_iter(faults.iter().take(MAX_NAMED).map(ToString::to_string)).join("; ");
    Err(ApiError::new(Code::Policy, what, why, "correct the policy; nothing was changed"))
}

/// Checks a policy that is to replace one with the default `before`.
///
/// # Errors
/// When it would loosen that default only because it has no `default` line.
pub fn check_default_line(file: &PolicyFile, before: DefaultPolicy) -> Result<(), ApiError> {
    let implied = file.policy.default;
    if file.has_default || !before.is_stricter_than(implied) {
        return Ok(());
    }

    Err(ApiError::new(
        Code::Policy,
        "the policy has no `default` line, and nothing was changed",
        format!("without that line, `default {implied}` would replace `default {before}`"),
        format!("add the line `default {before}` to keep it, or `default {implied}` to loosen it"),
    ))
}
