//! Tells a program which commit it is built from.
//!
//! Use these macros only in the crate of a program, never in a library. A crate that uses one is compiled again after every
//! commit. A build script would do that to all crates of its package, which is why these are macros.
//!
//! The commit is that of the Git checkout. Changes that are not committed do not show. Where the sources are not a checkout, the
//! environment variable `OVERLAY_COMMIT` can name it.

#![forbid(unsafe_code)]

mod checkout;

use std::path::Path;

use proc_macro::TokenStream;

use crate::checkout::Checkout;

/// The environment variable that takes the place of a checkout.
const VARIABLE: &str = "OVERLAY_COMMIT";
/// How many digits of a commit's hash are kept. Every member gossips them.
const DIGITS: usize = 10;

/// Expands to the abbreviated commit as an `Option<&'static str>`, which is `None` where the commit is unknown.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    expand(|commit| match commit {
        Some(commit) => format!("Some({commit:?})"),
        None => "None::<&str>".to_owned(),
    })
}

/// Expands to the text that `--version` prints after the program's name, such as `0.1.0 (commit 772f268a1c)`.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    expand(|commit| format!(r#"concat!(env!("CARGO_PKG_VERSION"), " (commit {})")"#, commit.unwrap_or("unknown")))
}

/// Makes a block with the value, which also mentions every input so that Cargo watches it.
fn expand(value: impl FnOnce(Option<&str>) -> String) -> TokenStream {
    let checkout = match std::env::var(VARIABLE).ok().filter(|given| !given.is_empty()) {
        Some(given) if checkout::is_hash(&given) => Checkout { commit: Some(given), files: Vec::new() },
        Some(_) => return tokens(&format!(r#"compile_error!("{VARIABLE} must be 7 or more hexadecimal digits")"#)),
        // Read when the macro runs: a build directory may be used with another copy of the sources.
        None => match std::env::var_os("CARGO_MANIFEST_DIR") {
            Some(package) => Checkout::read(Path::new(&package).parent().unwrap_or(Path::new("/"))),
            None => Checkout::default(),
        },
    };
    let files = checkout.files.iter().filter_map(|file| file.to_str());
    let watched: String = files.map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    let value = value(checkout.commit.as_deref().map(|hash| hash.get(..DIGITS).unwrap_or(hash)));
    tokens(&format!("{{ const _: Option<&str> = option_env!({VARIABLE:?}); {watched} {value} }}"))
}

fn tokens(code: &str) -> TokenStream {
    code.parse().expect("the code is made of quoted paths and hexadecimal digits")
}
