//! The error for a policy with rules that cannot do what they say, which is the same on every way in.

use overlay_wire::policy::{FilterRule, RuleFault};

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
