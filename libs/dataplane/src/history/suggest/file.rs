//! The present file as lines, and the position in it for suggested ones.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::Prefix;
use overlay_wire::policy::{
    DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleOptions, RuleProtocol, Selector, project,
};

use super::SuggestionScope;

/// The most ports that are listed in place of those of a kept `allow`.
const MAX_NARROWED_PORTS: usize = 16;
const BEGIN: &str = "# Begin of project ";
const END: &str = "# End of project ";
const NO_ANSWERS: &str = "# Other outside names get no answer, because DNS is a way out too.";

/// The author of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LineAuthor {
    User,
    /// An earlier suggestion has written it to close DNS for all containers.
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
    pub(super) author: LineAuthor,
}

impl PolicyLine {
    /// Whether it is a rule that refuses connections or requests.
    pub(super) fn restricts(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| rule.action != FilterAction::Allow || rule.options.http.is_some())
    }

    pub(super) fn closes_published(&self) -> bool {
        self.rule.as_ref().is_some_and(FilterRule::closes_published)
    }

    /// Leaves a plain `allow` for TCP or UDP only the ports that were used. The rest of its text stays.
    fn narrow(&mut self, used: &BTreeSet<u16>) -> Option<()> {
        let rule = self.rule.as_ref().filter(|rule| rule.protocol.has_ports() && !self.restricts())?;
        let listed: usize = rule.ports.iter().map(|range| (range.first()..=range.last()).len()).sum();
        if listed == used.len() || used.len() > MAX_NARROWED_PORTS {
            return None;
        }
        let traffic = self.text.split_whitespace().nth(1)?;
        let ports = Vec::from_iter(used.iter().map(u16::to_string)).join(",");
        let text = self.text.replacen(traffic, &format!("{}/{ports}", traffic.split('/').next()?), 1);
        self.rule = Some(text.parse::<PolicySet>().ok()?.rules.pop()?);
        self.text = text;
        Some(())
    }

    fn is_comment(&self) -> bool {
        self.text.trim_start().starts_with('#') && !self.text.starts_with(BEGIN) && !self.text.starts_with(END)
    }
}

/// The user's `allow` rules that recorded flows need to get past the user's refusals, by their positions among the rules.
#[derive(Debug, Default)]
pub(super) struct NeededExceptions {
    pub(super) all: BTreeSet<usize>,
    /// Those for published ports and devices. A suggested rule in their place could be wider.
    pub(super) for_entry_points: BTreeSet<usize>,
    /// The ports of the flows that need each.
    pub(super) ports: BTreeMap<usize, BTreeSet<u16>>,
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
            lines.push(PolicyLine { text: line.to_owned(), rule, project: project.clone(), author });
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
        Self { lines, default }
    }

    /// Whether it closes entry points that are open under every default, such as published ports.
    pub(super) fn closes_entry_points(&self) -> bool {
        self.lines.iter().any(|line| line.closes_published() || line.author == LineAuthor::ClosesAll)
    }

    /// The policy that has only some lines. `is_in` gets each with its position.
    pub(super) fn policy(&self, is_in: impl Fn(usize, &PolicyLine) -> bool) -> PolicySet {
        let lines = self.lines.iter().enumerate().filter(|(position, line)| is_in(*position, line));
        PolicySet { default: self.default, rules: lines.filter_map(|(_, line)| line.rule.clone()).collect() }
    }

    /// Removes the lines that a suggestion replaces, and returns the position for its own.
    pub(super) fn remove_replaced(&mut self, scope: SuggestionScope<'_>, exceptions: &NeededExceptions) -> usize {
        let rule_lines = Vec::from_iter((0..self.lines.len()).filter(|at| self.lines[*at].rule.is_some()));
        let lines_of =
            |rules: &BTreeSet<usize>| BTreeSet::from_iter(rules.iter().filter_map(|it| rule_lines.get(*it).copied()));
        let entry_point_lines = lines_of(&exceptions.for_entry_points);
        let used_ports = &exceptions.ports;
        let exceptions = lines_of(&exceptions.all);
        let is_refusal = |line: &PolicyLine| line.author == LineAuthor::User && line.restricts();

        match scope {
            SuggestionScope::Cluster => {
                for (at, used) in used_ports.iter().filter_map(|(rule, used)| Some((*rule_lines.get(*rule)?, used))) {
                    self.lines[at].narrow(used);
                }
                let stays = |at, line: &PolicyLine| line.restricts() || exceptions.contains(&at);
                self.retain(|_| true, |at, line| line.author != LineAuthor::ClosesCluster && stays(at, line));
                let catch_all = self.lines.iter().position(|line| line.author == LineAuthor::ClosesAll);
                catch_all.map_or(self.lines.len(), |at| self.before(at))
            }
            SuggestionScope::Project { name, .. } => {
                let is_own = |line: &PolicyLine| line.project.as_deref() == Some(name);
                let former = self.lines.iter().position(is_own).unwrap_or(0);
                let opens_port = |at, line: &PolicyLine| line.project.is_none() && entry_point_lines.contains(&at);

                let former_positions = self.retain(is_own, |_, line| is_refusal(line));
                let comes_first = |(line, at): (&PolicyLine, usize)| {
                    opens_port(at, line) || is_refusal(line) && !line.closes_published()
                };
                self.after(self.lines.iter().zip(former_positions).rposition(comes_first)).max(former)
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
            SuggestionScope::Cluster => format!("{suggested}\n{NO_ANSWERS}\n{closing}default deny\n"),
            SuggestionScope::Project { name, .. } => {
                format!("{BEGIN}{name}\n{suggested}\n{NO_ANSWERS}\n{closing}{END}{name}\n")
            }
        };
        let parts = [&above, &own, &below].map(|part| part.trim_matches('\n'));
        Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n\n") + "\n"
    }

    /// Of the lines that are `replaced`, keeps only the rules that stay, with the comments above them. Returns the former positions.
    fn retain(
        &mut self,
        replaced: impl Fn(&PolicyLine) -> bool,
        stays: impl Fn(usize, &PolicyLine) -> bool,
    ) -> Vec<usize> {
        let mut kept = Vec::new();
        let mut is_above_kept = false;
        for (at, line) in self.lines.iter_mut().enumerate().rev() {
            is_above_kept = line.rule.is_some() && stays(at, line) || is_above_kept && line.is_comment();
            if !replaced(line) {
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

/// The rules that refuse all else.
pub(super) fn closing_lines(scope: SuggestionScope<'_>) -> String {
    match scope {
        SuggestionScope::Cluster => "deny any from any to domain:*\n".to_owned(),
        SuggestionScope::Project { name, .. } => format!(
            "deny any from project:{name} to domain:*\ndeny any from project:{name} to any\ndeny any from any to project:{name}\n"
        ),
        SuggestionScope::Missing => String::new(),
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
