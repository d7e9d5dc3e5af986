//! The CNI plugin (Container Network Interface specification, 0.3.0 to 1.1.0).
//!
//! Each call receives its parameters in the environment and the network configuration on standard input, and writes the
//! result or error to standard output as JSON. The daemon owns the host's addresses, links and routes. The container's
//! end is configured here, because this process has the privileges to do so.

mod command;
mod config;
mod environment;
mod error;
mod labels;
mod loopback;
mod names;
mod ports;
mod result;
mod services;

use std::io::Read;
use std::process::ExitCode;

pub(crate) use error::CniError;

use crate::PluginOutput;
use config::NetworkConfig;
use environment::CniEnvironment;

/// The longest network configuration read, in bytes.
const MAX_INPUT_BYTES: u64 = 1 << 20;

/// The whole program: carries out the call in this process's environment and standard input.
pub fn main() -> ExitCode {
    if std::env::args().any(|arg| arg == "--version" || arg == "-V") {
        println!("overlay-cni {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    answer(&|name| std::env::var(name).ok(), &mut std::io::stdin().lock()).print()
}

/// Carries out one call. `variable` looks up the environment.
pub fn answer(variable: &dyn Fn(&str) -> Option<String>, input: &mut dyn Read) -> PluginOutput {
    let mut bytes = Vec::new();
    let read = input.take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes);
    let version = config::version_of(&bytes);
    let result = (|| {
        let verb = variable("CNI_COMMAND").unwrap_or_default();
        if verb == "VERSION" {
            // Engines ask with placeholders for everything else, and with any body.
            return Ok(command::version(&version));
        }
        read.map_err(|error| CniError::new(error::IO, "standard input could not be read", error.to_string()))?;
        if bytes.len() as u64 > MAX_INPUT_BYTES {
            let why = format!("it has more than {MAX_INPUT_BYTES} bytes");
            return Err(CniError::new(error::DECODE, "the network configuration is too long", why));
        }
        let config = NetworkConfig::parse(&bytes)?;
        let environment = CniEnvironment::read(variable)?;
        if config.plugin.as_deref() == Some(loopback::TYPE) {
            return loopback::run(&verb, &config, &environment);
        }
        command::run(&verb, &config, &environment)
            .map_err(|error| if config.kubernetes { error.on_node() } else { error })
    })();
    match result {
        Ok(text) => PluginOutput { text, failed: false },
        Err(error) => PluginOutput { text: error.to_json(&version), failed: true },
    }
}

#[cfg(test)]
mod tests;
