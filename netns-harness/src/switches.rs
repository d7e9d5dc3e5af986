//! Settings that a variable of the environment gives to every daemon of a lab.

/// Set to a number, this variable gives every daemon of a lab that `overlay.fast_path_after_packets`. With 0, the tests of other
/// subjects run with their flows in the kernel from the first answer on.
const FAST_PATH_AFTER: &str = "OVERLAY_FAST_PATH_AFTER";

/// A configuration file with what `OVERLAY_FAST_PATH_AFTER` asks for. A file that sets the key itself stays as it is.
pub fn with_switches(text: &str) -> String {
    with_after_packets(text, std::env::var(FAST_PATH_AFTER).ok().as_deref())
}

fn with_after_packets(text: &str, packets: Option<&str>) -> String {
    const KEY: &str = "fast_path_after_packets";
    match packets.filter(|packets| !packets.is_empty() && !text.contains(KEY)) {
        None => text.to_owned(),
        Some(packets) if text.contains("[overlay]\n") => {
            text.replacen("[overlay]\n", &format!("[overlay]\n{KEY} = {packets}\n"), 1)
        }
        Some(packets) => format!("{text}\n[overlay]\n{KEY} = {packets}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switch_adds_its_key_once_and_only_when_it_is_set() {
        let switched = with_after_packets("[overlay]\nmtu = 1400\n", Some("0"));
        assert_eq!(switched, "[overlay]\nfast_path_after_packets = 0\nmtu = 1400\n");
        assert_eq!(with_after_packets(&switched, Some("5")), switched);
        assert_eq!(with_after_packets("", Some("0")), "\n[overlay]\nfast_path_after_packets = 0\n");
        assert_eq!(with_after_packets("[overlay]\n", None), "[overlay]\n");
    }
}
