//! `overlayctl config`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use overlay_config::{ApplyMode, Config, ConfigChange, EffectiveSetting, defaults};
use overlay_control::Call;
use overlay_control::api::call;
use overlay_control::codes::exit;
use overlay_wire::ShellWord;

use super::Context;
use crate::args;
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

/// The example that `config example` prints and a test keeps valid.
const EXAMPLE: &str = include_str!("../../../examples/overlayd.toml");

pub(super) fn run(context: &mut Context<'_>, verb: args::ConfigCommand) -> CliResult {
    match verb {
        args::ConfigCommand::Check { file } => {
            let path = file.unwrap_or_else(|| PathBuf::from(defaults::CONFIG_FILE));
            let config = Config::load(&path)?;
            let note = unreadable_warning(&path, &std::fs::read_to_string("/etc/passwd").unwrap_or_default());
            if context.output.json {
                let (members, notes) = (config.members.len(), note.as_slice());
                let value = serde_json::json!({ "file": path, "ok": true, "members": members, "notes": notes });
                context.output.object("config-check", &value)?;
            } else {
                context.output.note(&format!("{}: no problems", path.display()))?;
                context.output.flush()?;
                note.iter().for_each(|note| context.output.remark(note));
            }
            Ok(exit::OK)
        }
        args::ConfigCommand::Show { origin } => {
            let settings = context.call(call::ConfigShow)?;
            if context.output.json {
                context.output.object("config", &serde_json::json!({ "settings": settings }))?;
            } else {
                show(context.output, &settings, origin)?;
            }
            Ok(exit::OK)
        }
        args::ConfigCommand::Diff => changes(context, call::ConfigDiff, "no difference"),
        args::ConfigCommand::Reload => changes(context, call::ConfigReload, "reloaded, nothing changed"),
        args::ConfigCommand::Example => {
            context.output.text(EXAMPLE)?;
            Ok(exit::OK)
        }
    }
}

/// A warning if the file is unreadable to the daemon's user in the shipped unit, even though root can read it.
fn unreadable_warning(path: &Path, passwd: &str) -> Option<String> {
    let mut ids = passwd.lines().find_map(|line| line.strip_prefix("overlay:"))?.split(':').skip(1);
    let (uid, gid): (u32, u32) = (ids.next()?.parse().ok()?, ids.next()?.parse().ok()?);
    let file = path.metadata().ok()?;
    let read_bit = match (file.uid() == uid, file.gid() == gid) {
        (true, _) => 0o400,
        (false, true) => 0o040,
        (false, false) => 0o004,
    };
    (file.mode() & read_bit == 0).then(|| {
        format!(
            "the daemon runs as the user overlay, which may not read this file; run `chmod 644 {}`",
            ShellWord(path.display())
        )
    })
}

fn show(output: &mut Output, settings: &[EffectiveSetting], origin: bool) -> Result<(), CliError> {
    let mut table =
        if origin { TextTable::new(&["KEY", "VALUE", "ORIGIN"]) } else { TextTable::new(&["KEY", "VALUE"]) };
    for setting in settings {
        let mut row = vec![setting.key.clone(), setting.value.clone()];
        if origin {
            row.push(setting.origin.to_string());
        }
        table.row(row);
    }
    output.table(&table, "no settings")
}

fn changes(
    context: &mut Context<'_>,
    request: impl Call<Answer = Vec<overlay_config::ConfigChange>>,
    none: &str,
) -> CliResult {
    let changes = context.call(request)?;
    if context.output.json {
        context.output.object("config-changes", &serde_json::json!({ "changes": changes }))?;
        return Ok(exit::OK);
    }
    let mut table = TextTable::new(&["KEY", "FROM", "TO", "APPLIES"]);
    for ConfigChange { key, from, to, applies } in &changes {
        let applies = match applies {
            ApplyMode::Live => "at once",
            ApplyMode::Restart => "at a restart",
        };
        table.row(vec![key.clone(), units::or_dash(from.as_ref()), units::or_dash(to.as_ref()), applies.to_owned()]);
    }
    context.output.table(&table, none)?;
    Ok(exit::OK)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn file_that_the_daemons_user_may_not_read_gets_a_warning() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let own = file.path().metadata().expect("it exists");
        let warns = |mode, uid: u32, gid: u32| {
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode)).expect("own file");
            unreadable_warning(file.path(), &format!("overlay:x:{uid}:{gid}::/:\n")).is_some()
        };
        let (uid, gid) = (own.uid(), own.gid());
        assert!(warns(0o600, uid + 1, gid) && warns(0o640, uid + 1, gid + 1));
        assert!(!warns(0o600, uid, gid) && !warns(0o640, uid + 1, gid) && !warns(0o644, uid + 1, gid + 1));
        assert_eq!(unreadable_warning(file.path(), "root:x:0:0::/:\n"), None);
    }
}
