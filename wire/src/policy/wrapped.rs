//! Reads the rules that 0.3.0 to 0.6.0 wrapped in comments before they signed a policy. A signed text cannot be rewritten.
//!
//! ```text
//! [STAND-IN ]#requests: RULE     a rule about requests, a device, a domain or a project
//! RULE #+renew                   the option `renew`
//! ```
//!
//! A comment counts as a rule only after exactly the stand-in that belongs to it, so that other comments stay comments.

use std::borrow::Cow;

use super::{FilterAction, FilterRule, RuleOptions, Selector};

const RULE_COMMENT_PREFIX: &str = "#requests: ";
const RENEW_COMMENT: &str = "#+renew";
const STAND_IN_NAME: &str = "needs-upgrade";

/// Returns a stored policy as its author wrote it.
#[must_use]
pub fn written_text(text: &str) -> String {
    text.split_inclusive('\n').map(written_line).collect()
}

/// Returns a line of a stored policy as its author wrote it.
pub(super) fn written_line(line: &str) -> Cow<'_, str> {
    let wrapped = line
        .split_once(RULE_COMMENT_PREFIX)
        .filter(|(before, rule)| stand_in_for(rule).is_some_and(|stand_in| stand_in == *before));
    with_renewal(wrapped.map_or(line, |(_, rule)| rule))
}

/// Returns the text in front of a wrapped rule, or `None` if the rule was never wrapped.
fn stand_in_for(line: &str) -> Option<String> {
    let mut rule: FilterRule = line.split('#').next()?.parse().ok()?;
    let (is_http, is_audited) = (rule.options.http.is_some(), rule.options.audit);

    let action = if rule.names_domain_or_project() {
        for end in [&mut rule.from, &mut rule.to] {
            if end.is_domain_or_project() || matches!(end, Selector::Device(_)) {
                *end = Selector::Any;
            }
        }
        let refuses = if is_http { !is_audited } else { rule.action != FilterAction::Allow };
        refuses.then_some(FilterAction::Reject)
    } else if rule.names_device() {
        None
    } else if !is_http {
        return None;
    } else if is_audited {
        Some(rule.action).filter(|action| *action == FilterAction::Allow)
    } else {
        Some(FilterAction::Reject)
    };

    let options = RuleOptions { name: Some(STAND_IN_NAME.to_owned()), ..RuleOptions::default() };
    Some(action.map_or_else(String::new, |action| format!("{} ", FilterRule { action, options, ..rule })))
}

/// Turns the comment for `renew` back into the option, where that is a rule's last word.
fn with_renewal(line: &str) -> Cow<'_, str> {
    for (at, _) in line.match_indices(RENEW_COMMENT) {
        let (before, after) = (&line[..at], &line[at + RENEW_COMMENT.len()..]);
        let is_last = after.trim_start().is_empty() || after.trim_start().starts_with('#');
        if is_last && format!("{before}renew").parse().is_ok_and(|rule: FilterRule| rule.options.renew) {
            return format!("{before}renew{after}").into();
        }
    }
    line.into()
}

#[cfg(test)]
mod tests {
    use super::super::PolicySet;
    use super::*;

    #[test]
    fn wrapped_rule_is_read_as_written() {
        for (stand_in, rule) in [
            (
                "reject tcp/80 from a=b to any name needs-upgrade ",
                "allow tcp/80 from a=b to any http GET /x name n # why\r\n",
            ),
            ("allow tcp/81 from any to any name needs-upgrade ", "allow tcp/81 from any to any http any audit\n"),
            ("", "deny tcp/81 from any to any http any audit\n"),
            ("", "allow tcp/22 from device:laptop to any\n"),
            ("", "deny tcp/80 from device:laptop to any http POST\n"),
            ("", "allow tcp/443 from a=b to domain:a.test\n"),
            ("reject udp from a=b to any name needs-upgrade ", "deny udp from a=b to domain:* log\n"),
            ("reject any from any to any name needs-upgrade ", "deny any from device:laptop to project:shop\n"),
            (
                "reject tcp/80 from any to any name needs-upgrade ",
                "allow tcp/80 from project:shop/web to project:shop/api http GET",
            ),
        ] {
            let stored = format!("{stand_in}#requests: {rule}");
            assert_eq!(written_text(&stored), rule);
            assert_eq!(stored.parse::<PolicySet>().unwrap().rules, rule.parse::<PolicySet>().unwrap().rules);
            assert_eq!(written_text(rule), rule);
        }
    }

    #[test]
    fn wrapped_renewal_is_read_as_the_option() {
        let stored = "#requests: allow tcp/443 from a=b to domain:renew.test name renew  #+renew # renew\n";
        assert_eq!(written_text(stored), "allow tcp/443 from a=b to domain:renew.test name renew  renew # renew\n");
        assert!(stored.parse::<PolicySet>().unwrap().rules[0].options.renew);
    }

    #[test]
    fn comment_that_only_looks_wrapped_stays_a_comment() {
        for line in [
            "allow tcp/83 from any to any #requests: allow tcp/1 from any to any http GET",
            "#requests: allow tcp/1 from any to any",
            "allow tcp/443 from a=b to any #+renew\n",
        ] {
            assert_eq!(written_text(line), line);
        }
    }
}
