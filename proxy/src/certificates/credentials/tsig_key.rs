//! The key that signs DNS updates: from three variables, or from a file that BIND's `tsig-keygen` has written.

use domain::tsig::{Algorithm, Key};

use super::fault::CredentialsFault;
use super::variables::{EnvValue, EnvVariables};

pub(super) fn read(variables: &EnvVariables) -> Result<Key, CredentialsFault> {
    // This is the text of RFC2136_TSIG_FILE.
    if let Some(file) = variables.get("RFC2136_TSIG") {
        return parse_file(file);
    }

    let name = variables.require("RFC2136_TSIG_KEY")?;
    let secret = variables.require("RFC2136_TSIG_SECRET")?;
    build(name, secret, variables.get("RFC2136_TSIG_ALGORITHM"))
}

/// Parses `key "NAME" { algorithm ALGORITHM; secret "SECRET"; };`.
fn parse_file(file: &EnvValue) -> Result<Key, CredentialsFault> {
    let is_separator = |character: char| character.is_whitespace() || "\"{};".contains(character);
    let lines = file.text().lines().map(str::trim).filter(|line| !line.starts_with('#') && !line.starts_with("//"));
    let tokens: Vec<&str> = lines.flat_map(|line| line.split(is_separator)).filter(|word| !word.is_empty()).collect();

    match tokens[..] {
        ["key", name, "algorithm", algorithm, "secret", secret]
        | ["key", name, "secret", secret, "algorithm", algorithm] => {
            build(&file.part(name), &file.part(secret), Some(&file.part(algorithm)))
        }
        _ => Err(file.fault("the file must have one key, as `tsig-keygen` writes it")),
    }
}

fn build(name: &EnvValue, secret: &EnvValue, algorithm: Option<&EnvValue>) -> Result<Key, CredentialsFault> {
    let algorithm = match algorithm {
        Some(value) => {
            let parsed = value.text().trim_end_matches('.').to_ascii_lowercase().parse();
            parsed
                .map_err(|_| value.fault("the algorithm must be hmac-sha1, hmac-sha256, hmac-sha384 or hmac-sha512"))?
        }
        // The default of lego.
        None => Algorithm::Sha1,
    };
    let name =
        name.text().to_ascii_lowercase().parse().map_err(|_| name.fault("the key's name is not a domain name"))?;

    Ok(Key::new(algorithm, &secret.base64()?, name, None, None).expect("the default lengths of a signature are valid"))
}
