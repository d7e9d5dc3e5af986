//! `overlayctl site settings`.

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use overlay_definitions::Definition;
use overlay_routes::site::KeyTable;
use overlay_wire::definition::DefinitionKind;
use serde_json::json;

use crate::args::{SharedSettingsArgs, SharedSettingsCommand};
use crate::command::Context;
use crate::command::definition::{self, DefinitionDraft, EditBase, KeyEdits};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;

pub(super) fn run(context: &mut Context<'_>, verb: SharedSettingsCommand) -> CliResult {
    match verb {
        SharedSettingsCommand::Add(args) => define(context, EditBase::Empty, &args),
        SharedSettingsCommand::Set(args) => define(context, EditBase::Active, &args),
        SharedSettingsCommand::Rm(args) => definition::remove(context, DefinitionKind::SETTINGS, &args),
        SharedSettingsCommand::List => list(context).map(|()| exit::OK),
        SharedSettingsCommand::Show { name } => show(context, &name).map(|()| exit::OK),
    }
}

fn define(context: &mut Context<'_>, start: EditBase, args: &SharedSettingsArgs) -> CliResult {
    let key = definition::key(DefinitionKind::SETTINGS, &args.name)?;
    let settings = KeyEdits::parse(DefinitionKind::SETTINGS, &args.settings.set, &args.settings.unset)?;

    definition::write(
        context,
        &key,
        &args.settings.trial,
        &settings.named_keys(),
        &format!("{key} is active"),
        |_, current| {
            let mut table = match start {
                EditBase::Empty => KeyTable::new(),
                EditBase::Active => current.parse(&key)?.ok_or_else(|| undefined(&args.name))?,
            };
            definition::set_list(&mut table, "hosts", &args.hosts);
            Ok(Some(settings.apply(table)))
        },
    )
}

fn list(context: &mut Context<'_>) -> Result<(), CliError> {
    let mut sets = KeyTable::new();
    let mut table = TextTable::new(&["SET", "KEYS"]);
    for (key, found) in definition::read_http(context, None)? {
        let Definition::Settings(keys) = found else { continue };
        table.row(vec![key.name.clone(), Vec::from_iter(keys.keys().cloned()).join(", ")]);
        sets.insert(key.name, keys.into());
    }

    if context.output.json {
        return context.output.object("site-settings-list", &json!({ "settings": sets }));
    }
    context.output.table(&table, "no shared settings")
}

fn show(context: &mut Context<'_>, name: &str) -> Result<(), CliError> {
    let draft = DefinitionDraft::find(context, DefinitionKind::SETTINGS, name)?.ok_or_else(|| undefined(name))?;
    if context.output.json {
        return context.output.object("site-settings", &json!({ "name": name, "definition": draft.table }));
    }
    context.output.text(&draft.to_toml())
}

fn undefined(name: &str) -> CliError {
    let what = format!("there is no set of settings `{name}`");
    ApiError::new(Code::NotFound, what, "nothing of this name is defined", "`overlayctl site settings list` shows them")
        .into()
}
