//! Quotes the arguments of the commands that messages advise. People paste those into a root shell.

use std::fmt;

/// A value that is displayed as one word of a POSIX shell, in quotes if it needs them.
#[derive(Debug, Clone, Copy)]
pub struct ShellWord<T>(pub T);

impl<T: fmt::Display> fmt::Display for ShellWord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.,:/=@".contains(letter);
        if !text.is_empty() && text.chars().all(is_plain) {
            return f.write_str(&text);
        }
        write!(f, "'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_a_shell_would_change_are_quoted() {
        for (text, shown) in [
            ("web-1@10.0.0.1:80", "web-1@10.0.0.1:80"),
            ("*.example.com", "'*.example.com'"),
            ("$(id);`id`", "'$(id);`id`'"),
            ("it's", r"'it'\''s'"),
            ("", "''"),
        ] {
            assert_eq!(ShellWord(text).to_string(), shown);
        }
    }
}
