//! `overlayctl service add`, `set` and `rm`. They change a service's definition, its public address and its rules together.

use overlay_control::api::{ApiError, DefinitionChange, Done, call};
use overlay_control::codes::Code;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::{ServiceDefinition, ServiceMode};

use crate::args::ServiceArgs;
use crate::command::Context;
use crate::command::definition::{self, CurrentDefinitions, EditBase, UpdateOutcome, to_json};
use crate::command::mesh::{self, RulesEdit};
use crate::output::{CliError, CliResult};

pub(super) fn define(context: &mut Context<'_>, start: EditBase, args: &ServiceArgs) -> CliResult {
    if args.mesh.confirm.is_some() && (args.are_about_definition() || args.public.are_given()) {
        let why = "--confirm rolls back only the rules for requests";
        let next = "give the other options in a command of their own";
        return Err(ApiError::new(Code::Usage, "nothing was changed", why, next).into());
    }

    let rules = if args.mesh.are_given() { Some(RulesEdit::parse(&args.name, &args.mesh)?) } else { None };
    let edit = ServiceEdit { keys: ServiceKeys::of(&args.name), start, args, rules };
    let updated = edit.write(context)?;
    edit.print(context, &updated)
}

pub(super) fn remove(context: &mut Context<'_>, name: &str) -> CliResult {
    let keys = ServiceKeys::of(name);
    let updated = definition::update(context, &keys.all(), None, |_, current| {
        let mut present = keys.all();
        present.retain(|key| current.text(key).is_some());
        // The daemon has the last word: it may not have shown everything, or be about to hear of the service.
        if present.is_empty() {
            present.push(keys.service.clone());
        }
        Ok(present.iter().map(|key| current.change(key, None)).collect())
    })?;

    if updated.changed.is_empty() {
        let what = format!("there is no defined service `{name}`");
        let why = "no defined service of this name is known here";
        return Err(ApiError::new(Code::NotFound, what, why, "list them with `overlayctl service list`").into());
    }

    let mut answer = Done { changed: true, notes: updated.notes };
    if updated.changed.contains(&keys.rules) {
        answer.notes.insert(0, format!("the rules of service {name} are removed"));
    }
    if updated.changed == [keys.rules] {
        return context.print_change(answer, "");
    }
    definition::print_with_notes(context, answer, &format!("service {name} is removed"))
}

/// The keys of the definitions that make up a service.
struct ServiceKeys {
    rules: DefinitionId,
    service: DefinitionId,
    public: DefinitionId,
}

impl ServiceKeys {
    fn of(name: &str) -> Self {
        Self {
            rules: DefinitionId::new(DefinitionKind::SERVICE_RULES, name),
            service: DefinitionId::new(DefinitionKind::SERVICE, name),
            public: DefinitionId::new(DefinitionKind::PUBLIC_ADDRESS, name),
        }
    }

    fn all(&self) -> Vec<DefinitionId> {
        vec![self.rules.clone(), self.service.clone(), self.public.clone()]
    }
}

/// The options of `add` or `set`.
struct ServiceEdit<'a> {
    keys: ServiceKeys,
    start: EditBase,
    args: &'a ServiceArgs,
    rules: Option<RulesEdit<'a>>,
}

impl ServiceEdit<'_> {
    fn write(&self, context: &mut Context<'_>) -> Result<UpdateOutcome, CliError> {
        let keys = self.keys.all();
        let trial = self.args.mesh.confirm;

        let mut updated = definition::update(context, &keys, trial, |context, current| {
            let mut changes = Vec::new();
            if let Some(rules) = &self.rules {
                changes.extend(rules.change(current)?);
            }
            if trial.is_none() {
                changes.extend(self.permanent_changes(context, current)?);
            }
            Ok(changes)
        })?;

        // A trial covers a whole set of changes, but `add --confirm` defines the service for good.
        if trial.is_some() && self.start == EditBase::Empty {
            let outcome =
                definition::update(context, &keys, None, |context, current| self.permanent_changes(context, current));
            let mut permanent = outcome.map_err(|failure| self.changed_in_part(failure))?;
            permanent.notes.retain(|note| !updated.notes.contains(note));
            updated.notes.extend(permanent.notes);
            updated.changed.extend(permanent.changed);
            updated.requested.extend(permanent.requested);
        }
        Ok(updated)
    }

    fn changed_in_part(&self, failure: CliError) -> CliError {
        let CliError::Api(error) = failure else { return failure };
        let what = format!("the rules of service {} are on trial, but defining it failed", self.args.name);
        ApiError { what, ..error }.into()
    }

    /// Returns the changes of the definition and the public address, which are never on trial.
    fn permanent_changes(
        &self,
        context: &mut Context<'_>,
        current: &CurrentDefinitions,
    ) -> Result<Vec<DefinitionChange>, CliError> {
        let Self { keys, args, .. } = self;
        let is_only_about_rules = args.mesh.are_given() && !args.are_about_definition() && !args.public.are_given();
        let before = match self.start {
            EditBase::Empty => None,
            EditBase::Active if is_only_about_rules => return Ok(Vec::new()),
            EditBase::Active => Some(self.active_definition(context, current)?),
        };

        let mut changes = Vec::new();
        let definition = with_options(before.clone().unwrap_or_default(), args);
        // A service that has only instances stays undefined when it gets an address, so that it keeps following their ports.
        if !args.public.are_given() || before.as_ref() != Some(&definition) {
            changes.push(current.change(&keys.service, Some(to_json(&definition))));
        }

        if args.public.are_given() {
            let before = if self.start == EditBase::Active { current.parse(&keys.public)? } else { None };
            let public = args.public.apply(&args.name, before)?;
            changes.push(current.change(&keys.public, public.as_ref().map(to_json)));
        }
        Ok(changes)
    }

    /// Returns the stored definition, or else the one that follows from the service's instances.
    fn active_definition(
        &self,
        context: &mut Context<'_>,
        current: &CurrentDefinitions,
    ) -> Result<ServiceDefinition, CliError> {
        if let Some(definition) = current.parse(&self.keys.service)? {
            return Ok(definition);
        }

        let mut shown = context.call(call::service::Show { name: self.args.name.clone() })?;
        Ok(shown.pop().map(|service| service.definition).unwrap_or_default())
    }

    fn print(&self, context: &mut Context<'_>, updated: &UpdateOutcome) -> CliResult {
        let name = &self.args.name;
        let written: Option<ServiceDefinition> =
            updated.requested_text(&self.keys.service).and_then(|text| serde_json::from_str(text).ok());
        // The change is active, so a failed lookup must not fail the command.
        let service = definition::find_service(context, name).unwrap_or_default();

        let mut notes = Vec::from_iter(self.rules.as_ref().and_then(|rules| rules.done(updated)));
        notes.extend_from_slice(&updated.notes);

        // A new definition takes a moment to show.
        let is_pending = service.is_none() && written.is_some();
        if !is_pending
            && let Some(caveat) = self.rules.as_ref().and_then(|rules| rules.caveat(updated, service.as_ref()))
        {
            context.output.remark(&caveat);
            if context.output.json {
                notes.push(caveat);
            }
        }

        let rules_text = match self.rules {
            Some(_) => updated.requested_text(&self.keys.rules),
            None => updated.before.text(&self.keys.rules),
        };
        notes.extend(mesh::warnings(name, rules_text, service.as_ref(), written.as_ref()));

        match self.done(updated) {
            Some(done) => definition::print_with_notes(context, Done { changed: true, notes }, &done),
            None => {
                let answer = Done { changed: !updated.changed.is_empty(), notes };
                context.print_change(answer, &format!("service {name} has a public address"))
            }
        }
    }

    /// The line of success for the permanent changes. For a new public address, that is the daemon's note about its announcer.
    fn done(&self, updated: &UpdateOutcome) -> Option<String> {
        let name = &self.args.name;
        if updated.changed.contains(&self.keys.public) {
            return self.args.public.no_public.then(|| format!("service {name} no longer has a public address"));
        }

        let is_defined = if self.args.public.are_given() {
            updated.changed.contains(&self.keys.service)
        } else {
            // Scripts may rely on a repeated definition being reported like a new one.
            updated.requested_text(&self.keys.service).is_some()
        };
        is_defined.then(|| {
            format!("service {name} is defined; `overlayctl service show {}` shows its address", ShellWord(&name))
        })
    }
}

fn with_options(mut definition: ServiceDefinition, args: &ServiceArgs) -> ServiceDefinition {
    if !args.ports.is_empty() {
        definition.ports.clone_from(&args.ports);
    }
    if args.headless {
        definition.mode = ServiceMode::Headless;
        definition.vip.clear();
    }
    if !args.vip.is_empty() {
        definition.mode = ServiceMode::Vip;
        definition.vip.clone_from(&args.vip);
    }

    definition.lb = args.lb.unwrap_or(definition.lb);
    definition.affinity.timeout = args.affinity.unwrap_or(definition.affinity.timeout);
    definition.locality.mode = args.locality.map_or(definition.locality.mode, Into::into);
    definition.drain = args.drain.unwrap_or(definition.drain);
    definition.on_fail = args.on_fail.map_or(definition.on_fail, Into::into);
    definition.connect_retries = args.connect_retries.unwrap_or(definition.connect_retries);

    let limits = &mut definition.limits;
    limits.max_connections = args.max_connections.unwrap_or(limits.max_connections);
    limits.connects_per_sec = args.connects_per_sec.unwrap_or(limits.connects_per_sec);
    definition
}
