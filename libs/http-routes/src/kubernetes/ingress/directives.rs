//! Parses the syntax of nginx's configuration: words, quotes, comments and blocks. It knows no directive's meaning.

use std::iter::Peekable;
use std::str::Chars;

/// The deepest nesting of blocks, which bounds the recursion.
const MAX_DEPTH: usize = 8;

/// One statement, with its quotes and escapes resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Directive {
    pub(super) name: String,
    pub(super) arguments: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
}

/// The reason why nginx would not read a text either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("a block is not closed")]
    OpenBlock,
    #[error("a directive does not end in a semicolon")]
    NoSemicolon,
    #[error("it has an unexpected {0:?}")]
    Unexpected(char),
    #[error("its blocks are nested too deeply")]
    TooDeep,
}

/// Parses a snippet. One that closes the block around it is an error.
pub(super) fn parse(text: &str) -> Result<Vec<Directive>, SyntaxError> {
    block(&mut Tokenizer(text.chars().peekable()), 0)
}

fn block(tokens: &mut Tokenizer<'_>, depth: usize) -> Result<Vec<Directive>, SyntaxError> {
    if depth > MAX_DEPTH {
        return Err(SyntaxError::TooDeep);
    }

    let mut directives = Vec::new();
    loop {
        match tokens.read()? {
            NginxToken::Word(name) => directives.push(directive(name, tokens, depth)?),
            NginxToken::Mark('}') if depth > 0 => return Ok(directives),
            NginxToken::Mark(mark) => return Err(SyntaxError::Unexpected(mark)),
            NginxToken::End if depth > 0 => return Err(SyntaxError::OpenBlock),
            NginxToken::End => return Ok(directives),
        }
    }
}

fn directive(name: String, tokens: &mut Tokenizer<'_>, depth: usize) -> Result<Directive, SyntaxError> {
    let mut arguments = Vec::new();
    loop {
        match tokens.read()? {
            NginxToken::Word(word) => arguments.push(word),
            NginxToken::Mark(';') => return Ok(Directive { name, arguments, block: None }),
            NginxToken::Mark('{') => return Ok(Directive { name, arguments, block: Some(block(tokens, depth + 1)?) }),
            NginxToken::Mark(_) | NginxToken::End => return Err(SyntaxError::NoSemicolon),
        }
    }
}

enum NginxToken {
    Word(String),
    /// A semicolon or a brace.
    Mark(char),
    End,
}

struct Tokenizer<'a>(Peekable<Chars<'a>>);

impl Tokenizer<'_> {
    fn read(&mut self) -> Result<NginxToken, SyntaxError> {
        while let Some(first) = self.0.next() {
            match first {
                '#' => while self.0.next_if(|next| *next != '\n').is_some() {},
                ';' | '{' | '}' => return Ok(NginxToken::Mark(first)),
                '"' | '\'' => return self.quoted_word(first).map(NginxToken::Word),
                _ if is_space(first) => {}
                _ => return Ok(NginxToken::Word(self.bare_word(first))),
            }
        }
        Ok(NginxToken::End)
    }

    /// Inside a word, `#`, `}` and quotes are ordinary characters, and so is the brace of `${`.
    fn bare_word(&mut self, first: char) -> String {
        let mut word = String::new();
        self.push(first, &mut word);
        while let Some(next) = self.0.next_if(|next| !ends_word(*next) || *next == '{' && word.ends_with('$')) {
            self.push(next, &mut word);
        }
        word
    }

    fn quoted_word(&mut self, quote: char) -> Result<String, SyntaxError> {
        let mut word = String::new();
        while let Some(next) = self.0.next_if(|next| *next != quote) {
            self.push(next, &mut word);
        }
        self.0.next().ok_or(SyntaxError::OpenQuote)?;

        match self.0.peek() {
            Some(&next) if !ends_word(next) && next != ')' => Err(SyntaxError::Unexpected(next)),
            _ => Ok(word),
        }
    }

    /// Adds a character, or the escape that it begins. An unknown escape keeps its backslash, as expressions need.
    fn push(&mut self, character: char, word: &mut String) {
        if character != '\\' {
            word.push(character);
            return;
        }
        match self.0.next() {
            Some(literal @ ('"' | '\'' | '\\')) => word.push(literal),
            Some('t') => word.push('\t'),
            Some('r') => word.push('\r'),
            Some('n') => word.push('\n'),
            Some(other) => word.extend(['\\', other]),
            None => {}
        }
    }
}

fn is_space(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\n')
}

fn ends_word(character: char) -> bool {
    is_space(character) || matches!(character, ';' | '{')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_comments_hide_no_directive_and_invent_none() {
        let parsed = parse("a \"b; \\\"c\" 'd}' e#f ${g}h \\.i; # j;\nk{l;}").unwrap();
        assert_eq!(parsed[0].arguments, ["b; \"c", "d}", "e#f", "${g}h", "\\.i"]);
        assert_eq!([&parsed[1].name, &parsed[1].block.as_ref().unwrap()[0].name], ["k", "l"]);
        assert_eq!(parsed.len(), 2);
    }

    #[test]
    fn broken_syntax_is_an_error() {
        for (text, error) in [
            ("a 'b;", SyntaxError::OpenQuote),
            ("a { b;", SyntaxError::OpenBlock),
            ("a b", SyntaxError::NoSemicolon),
            ("a 'b'c;", SyntaxError::Unexpected('c')),
            ("} location /x {", SyntaxError::Unexpected('}')),
            (&"a{".repeat(100_000), SyntaxError::TooDeep),
        ] {
            assert_eq!(parse(text), Err(error));
        }
    }
}
