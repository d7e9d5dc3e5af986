//! The present file as lines, and the position in it for suggested ones.

use std::collections::BTreeMap;

use overlay_wire::Prefix;
use overlay_wire::policy::{
    DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleOptions, RuleProtocol, Selector, project,
};

use super::SuggestionScope;

const BEGIN: &str = "# Begin of project ";
const END: &str = "# End of project ";
const CLOSING: &str = "# Everything else is refused, and other outside names get no answer.";

/// The author of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LineAuthor {
    User,
    /// An earlier suggestion has written it to guard a rule for visitors or, in release 0.6.0, to close DNS.
    ClosesCluster,
    /// An earlier suggestion has written it to close a project.
    ClosesProject,
    /// The user's last rule, which refuses everything. It is a default in all but name, so a new suggestion goes before it.
    ClosesAll,
}

#[derive(Clone, Debug)]
pub(super) struct PolicyLine {
    text: String,
    rule: Option<FilterRule>,
    /// The project whose suggested part it is in.
    project: Option<String>,
    author: LineAuthor,
    /// Whether recorded flows need it at its place.
    is_exception: bool,
}

impl PolicyLine {
    /// Whether it is a rule that refuses connections or requests.
    fn restricts(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| rule.action != FilterAction::Allow || rule.options.http.is_some())
    }

    pub(super) fn closes_published(&self) -> bool {
        self.rule.as_ref().is_some_and(FilterRule::closes_published)
    }

    /// Whether it is a refusal that stays in front of the suggested lines. `published closed` yields to any rule.
    pub(super) fn outranks(&self, scope: SuggestionScope<'_>) -> bool {
        let is_kept = self.author == LineAuthor::ClosesProject && matches!(scope, SuggestionScope::Cluster);
        (self.author == LineAuthor::User || is_kept) && self.restricts() && !self.closes_published()
    }

    /// Whether a suggestion may replace or remove it. One for a project leaves all that concerns other containers.
    fn is_in(&self, scope: SuggestionScope<'_>) -> bool {
        match (scope, &self.project) {
            (SuggestionScope::Cluster, _) => true,
            (SuggestionScope::Project { name, .. }, Some(project)) => project == name,
            (SuggestionScope::Project { name, .. }, None) => {
                !self.restricts() && self.rule.as_ref().is_some_and(|rule| names_project(rule, name))
            }
            (SuggestionScope::Missing, _) => false,
        }
    }

    /// The lines of the rules that take its place. The first has its comment.
    fn replaced_by(self, rules: &[FilterRule]) -> Vec<Self> {
        if self.rule.as_slice() == rules {
            return vec![self];
        }

        let mut comment = self.text.find('#').map(|at| format!(" {}", &self.text[at..]));
        let line = |rule: &FilterRule| {
            let text = format!("{rule}{}", comment.take().unwrap_or_default());
            Self { text, rule: Some(rule.clone()), ..self.clone() }
        };
        rules.iter().map(line).collect()
    }

    fn is_comment(&self) -> bool {
        self.text.trim_start().starts_with('#') && !self.text.starts_with(BEGIN) && !self.text.starts_with(END)
    }
}

#[derive(Debug)]
pub(super) struct PresentFile {
    lines: Vec<PolicyLine>,
    default: DefaultPolicy,
}

impl PresentFile {
    pub(super) fn parse(text: &str, pool: &[Prefix]) -> Self {
        let default = text.parse::<PolicySet>().unwrap_or_default().default;
        let (mut lines, mut project) = (Vec::new(), None);
        for line in text.lines() {
            if let Some(name) = line.strip_prefix(BEGIN).filter(|name| text.contains(&format!("{END}{name}\n"))) {
                project = Some(name.to_owned());
            }
            let rule = line.parse::<PolicySet>().ok().and_then(|mut set| set.rules.pop());
            let author = rule.as_ref().map_or(LineAuthor::User, |it| author(it, project.as_deref(), default, pool));
            lines.push(PolicyLine {
                text: line.to_owned(),
                rule,
                project: project.clone(),
                author,
                is_exception: false,
            });
            project.take_if(|_| line.starts_with(END));
        }

        let is_catch_all = |rule: &FilterRule| {
            rule.action != FilterAction::Allow
                && (rule.protocol, &rule.from, &rule.to) == (RuleProtocol::Any, &Selector::Any, &Selector::Any)
        };
        let last = lines.iter_mut().rfind(|line| line.rule.is_some() && !line.closes_published());
        if let Some(last) = last.filter(|line| line.rule.as_ref().is_some_and(is_catch_all)) {
            last.author = LineAuthor::ClosesAll;
        }
        mark_guards(&mut lines, pool);
        Self { lines, default }
    }

    /// Whether its last rule refuses everything, and so also what passes under every default.
    pub(super) fn closes_all(&self) -> bool {
        self.lines.iter().any(|line| line.author == LineAuthor::ClosesAll)
    }

    /// Whether it has a line that closes published ports.
    pub(super) fn closes_entry_points(&self) -> bool {
        self.closes_all() || self.lines.iter().any(PolicyLine::closes_published)
    }

    /// The policy that has only some lines. `is_in` gets each with its position.
    pub(super) fn policy(&self, is_in: impl Fn(usize, &PolicyLine) -> bool) -> PolicySet {
        let lines = self.lines.iter().enumerate().filter(|(position, line)| is_in(*position, line));
        PolicySet { default: self.default, rules: lines.filter_map(|(_, line)| line.rule.clone()).collect() }
    }

    /// Removes the lines that a suggestion replaces, and returns the position for its own. `exceptions` has the rules that take the
    /// place of some, by their positions among the rules.
    pub(super) fn remove_replaced(
        &mut self,
        scope: SuggestionScope<'_>,
        exceptions: &BTreeMap<usize, Vec<FilterRule>>,
    ) -> usize {
        let mut positions = 0..;
        for mut line in std::mem::take(&mut self.lines) {
            let replacement = line.rule.as_ref().and_then(|_| exceptions.get(&positions.next()?));
            line.is_exception = replacement.is_some();
            match replacement.filter(|_| line.is_in(scope)) {
                Some(rules) => self.lines.extend(line.replaced_by(rules)),
                None => self.lines.push(line),
            }
        }
        let is_refusal = |line: &PolicyLine| line.author == LineAuthor::User && line.restricts();

        match scope {
            SuggestionScope::Cluster => {
                self.retain(scope, |line| line.restricts() && line.author != LineAuthor::ClosesCluster);
                let catch_all = self.lines.iter().position(|line| line.author == LineAuthor::ClosesAll);
                catch_all.map_or(self.lines.len(), |at| self.before(at))
            }
            SuggestionScope::Project { name, .. } => {
                let former = self.lines.iter().position(|line| line.project.as_deref() == Some(name)).unwrap_or(0);
                let former_positions = self.retain(scope, is_refusal);

                let comes_first =
                    |line: &PolicyLine| line.is_exception && line.project.is_none() || line.outranks(scope);
                let first = self.after(self.lines.iter().rposition(comes_first));
                first.max(former_positions.partition_point(|at| *at < former))
            }
            SuggestionScope::Missing => {
                let is_refusal = |line: &PolicyLine| is_refusal(line) || line.author == LineAuthor::ClosesAll;
                let first =
                    self.after(self.lines.iter().rposition(|line| is_refusal(line) && !line.closes_published()));
                let closing = (first..self.lines.len()).find(|at| self.lines[*at].author != LineAuthor::User);
                let last_rule = self.lines.iter().rposition(|line| line.rule.is_some());
                closing.map_or_else(|| self.after(last_rule), |at| self.before(at)).max(first)
            }
        }
    }

    /// The text with the suggested lines at a position, and with those that close the scope.
    pub(super) fn insert(&self, position: usize, suggested: &str, scope: SuggestionScope<'_>) -> String {
        let join = |lines: &[PolicyLine]| String::from_iter(lines.iter().flat_map(|line| [&line.text, "\n"]));
        let (above, below) = (join(&self.lines[..position]), join(&self.lines[position..]));
        let is_new = |text: &&str| self.lines[..position].iter().all(|line| line.rule != text.parse().ok());
        let closing = String::from_iter(closing_lines(scope).split_inclusive('\n').filter(is_new));
        let own = match scope {
            SuggestionScope::Missing if suggested.is_empty() => return above + &below,
            SuggestionScope::Missing => suggested.to_owned(),
            SuggestionScope::Cluster => format!("{suggested}\n{CLOSING}\ndefault deny\n"),
            SuggestionScope::Project { name, .. } => {
                format!("{BEGIN}{name}\n{suggested}\n{CLOSING}\n{closing}{END}{name}\n")
            }
        };
        let parts = [&above, &own, &below].map(|part| part.trim_matches('\n'));
        Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n\n") + "\n"
    }

    /// Of the lines in a scope, keeps only the exceptions and the rules that stay, with the comments above them. Returns the former
    /// positions.
    fn retain(&mut self, scope: SuggestionScope<'_>, stays: impl Fn(&PolicyLine) -> bool) -> Vec<usize> {
        let mut kept = Vec::new();
        let mut is_above_kept = false;
        for (at, line) in self.lines.iter_mut().enumerate().rev() {
            is_above_kept = line.is_exception || stays(line) || is_above_kept && line.is_comment();
            if !line.is_in(scope) {
                kept.push(at);
            } else if is_above_kept {
                line.project = None;
                kept.push(at);
            }
        }
        kept.reverse();
        self.lines = kept.iter().map(|at| self.lines[*at].clone()).collect();
        kept
    }

    /// The position after a line, and after the project's part that it is in.
    fn after(&self, line: Option<usize>) -> usize {
        let Some(at) = line else { return 0 };
        let project = &self.lines[at].project;
        at + 1 + self.lines[at + 1..].iter().take_while(|line| project.is_some() && line.project == *project).count()
    }

    /// The position before a line's comments, and before the project's part that it is in.
    fn before(&self, at: usize) -> usize {
        let project = &self.lines[at].project;
        let belongs = |line: &&PolicyLine| if project.is_some() { line.project == *project } else { line.is_comment() };
        at - self.lines[..at].iter().rev().take_while(belongs).count()
    }
}

/// The rules that refuse all else, unless the default does.
pub(super) fn closing_lines(scope: SuggestionScope<'_>) -> String {
    match scope {
        SuggestionScope::Project { name, .. } => {
            format!("deny any from project:{name} to any\ndeny any from any to project:{name}\n")
        }
        SuggestionScope::Cluster | SuggestionScope::Missing => String::new(),
    }
}

/// Whether a rule is only about flows from or to a project.
pub(super) fn names_project(rule: &FilterRule, name: &str) -> bool {
    [&rule.from, &rule.to].into_iter().filter_map(project::named_by).any(|(project, _)| project == name)
}

/// Finds the guards of an earlier suggestion: each refuses the pool what the next `allow` opens to others. One that comes before a
/// refusal of the user's counts as the user's, because that `allow` may have to stay.
fn mark_guards(lines: &mut [PolicyLine], pool: &[Prefix]) {
    let (mut next_allow, mut is_before_refusal) = (None::<FilterRule>, false);
    for line in lines.iter_mut().rev() {
        let Some(rule) = &line.rule else { continue };
        let is_guard = rule.action == FilterAction::Deny
            && rule.options == RuleOptions::default()
            && matches!(&rule.from, Selector::Prefix(prefix) if pool.contains(prefix))
            && next_allow
                .as_ref()
                .is_some_and(|it| (it.protocol, &it.ports, &it.to) == (rule.protocol, &rule.ports, &rule.to));

        if !is_guard {
            next_allow = (!line.restricts()).then(|| rule.clone());
            is_before_refusal |= line.outranks(SuggestionScope::Cluster);
        } else if line.project.is_some() {
            line.author = LineAuthor::ClosesProject;
        } else if !is_before_refusal {
            line.author = LineAuthor::ClosesCluster;
        }
    }
}

fn author(rule: &FilterRule, project: Option<&str>, default: DefaultPolicy, pool: &[Prefix]) -> LineAuthor {
    if rule.action != FilterAction::Deny || rule.protocol != RuleProtocol::Any || rule.options != RuleOptions::default()
    {
        return LineAuthor::User;
    }

    let is_project = |end: &Selector| project.is_some() && project::named_by(end) == project.map(|name| (name, None));
    let is_everybody = |end: &Selector| match end {
        Selector::Domain(pattern) => pattern == "*",
        Selector::Network(name) => name == "default",
        Selector::Prefix(prefix) => pool.contains(prefix),
        _ => *end == Selector::Any,
    };
    match (&rule.from, &rule.to) {
        (Selector::Any, to @ Selector::Domain(_)) if is_everybody(to) && default == DefaultPolicy::Deny => {
            LineAuthor::ClosesCluster
        }
        (from, to) if is_project(from) && is_everybody(to) || is_everybody(from) && is_project(to) => {
            LineAuthor::ClosesProject
        }
        _ => LineAuthor::User,
    }
}
