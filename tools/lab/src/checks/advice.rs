//! Finds advice that puts a value into a command without quoting it.

/// The programs whose commands messages advise.
const PROGRAMS: [&str; 6] = ["overlayctl ", "docker ", "podman ", "kubectl ", "chmod ", "chown "];
/// The variables that hold numbers, addresses, our own words, or words that are quoted already.
const SAFE: &str = "address args arguments command dst http https key line noun option options outer port prefix protocol \
                    src start verb whole kind inner";

/// The variables that the commands of a line of source use unquoted. Only commands between backticks are found.
pub(super) fn unquoted(line: &str) -> Vec<&str> {
    if line.trim_start().starts_with("//") || line.contains("`overlayctl help") {
        return Vec::new();
    }
    let commands = line.split('`').filter(|part| PROGRAMS.iter().any(|program| part.starts_with(program)));
    let names =
        commands.flat_map(|command| command.split('{').skip(1)).filter_map(|rest| Some(rest.split_once('}')?.0));

    let is_variable = |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    names.filter(is_variable).filter(|name| !SAFE.split(' ').any(|safe| safe == *name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_free_text_inside_a_command_is_found() {
        assert_eq!(unquoted("{id} is gone; run `overlayctl instance rm {id}` on {host}"), ["id"]);
        assert!(unquoted("`overlayctl route grant {prefix} {}` lets `{name}` in").is_empty());
    }
}
