//! Finds the lost versions that a command line names.

use std::collections::BTreeMap;

use overlay_control::api::{ApiError, LostVersion};
use overlay_control::codes::Code;
use overlay_wire::ShellWord;
use overlay_wire::definition::VersionId;

use crate::args::LostVersionArgs;

/// The digits of an id that are shown. The first four are the same for all versions of a definition.
const SHORT_ID_DIGITS: usize = 12;
/// The fewest digits that count as an id, so that a name such as `db` is never taken for one.
const MIN_ID_DIGITS: usize = 6;
/// The most choices that an error lists.
const MAX_CHOICES: usize = 10;
const UNCHANGED: &str = "nothing was changed";

pub(super) fn short_id(id: VersionId) -> String {
    id.to_string().chars().take(SHORT_ID_DIGITS).collect()
}

/// Returns the chosen versions, each once.
pub(super) fn choose<'a>(lost: &'a [LostVersion], choice: &LostVersionArgs) -> Result<Vec<&'a LostVersion>, ApiError> {
    if choice.versions.is_empty() {
        let all: Vec<_> = lost.iter().collect();
        return if choice.all || all.is_empty() {
            Ok(all)
        } else {
            Err(ambiguous("neither a version nor --all is given", &all))
        };
    }

    let mut chosen = BTreeMap::new();
    for word in &choice.versions {
        let fitting: Vec<_> = lost.iter().filter(|version| fits(version, word)).collect();
        match fitting[..] {
            [] => return Err(unknown(word)),
            [version] => chosen.insert(version.lost.id, version),
            _ => return Err(ambiguous(&format!("`{word}` matches {} lost versions", fitting.len()), &fitting)),
        };
    }
    Ok(chosen.into_values().collect())
}

/// Refuses versions that cannot be restored together.
pub(super) fn check_restorable(chosen: &[&LostVersion]) -> Result<(), ApiError> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for &version in chosen {
        if version.overwritten_by.is_none() {
            let why = format!("{} was not overwritten; only this host has that version", version.key);
            let id = short_id(version.lost.id);
            let next = format!("define it again, or drop it with `overlayctl changes accept {}`", ShellWord(&id));
            return Err(ApiError::new(Code::Conflict, UNCHANGED, why, next));
        }
        by_key.entry(&version.key).or_default().push(version);
    }

    match by_key.iter().find(|(_, versions)| versions.len() > 1) {
        Some((key, versions)) => Err(ambiguous(&format!("only one version of {key} can be active"), versions)),
        None => Ok(()),
    }
}

fn fits(version: &LostVersion, word: &str) -> bool {
    let word = word.trim_end_matches('.').to_ascii_lowercase();
    // The policy's name is empty, like a script's variable that was never set.
    let is_name = !word.is_empty() && version.key.name.eq_ignore_ascii_case(&word);
    let is_id = word.len() >= MIN_ID_DIGITS && version.lost.id.to_string().starts_with(&word);
    is_name || is_id || version.key.kind.name() == word
}

fn unknown(word: &str) -> ApiError {
    let what = format!("there is no lost version `{word}`");
    let why = "none has this id, name or kind; it may have been accepted or restored already";
    ApiError::new(Code::NotFound, what, why, "list them with `overlayctl changes lost`")
}

fn ambiguous(reason: &str, versions: &[&LostVersion]) -> ApiError {
    let mut choices = Vec::new();
    for LostVersion { key, lost, .. } in versions.iter().take(MAX_CHOICES) {
        choices.push(format!("{} ({key}, from {})", short_id(lost.id), lost.author));
    }
    if versions.len() > MAX_CHOICES {
        choices.push(format!("and {} more", versions.len() - MAX_CHOICES));
    }

    let why = format!("{reason}; the choices are {}", choices.join(", "));
    ApiError::new(Code::Usage, UNCHANGED, why, "give the id; `overlayctl changes lost` shows the differences")
}
