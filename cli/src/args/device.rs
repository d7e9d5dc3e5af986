//! Arguments of `overlayctl device`.

use clap::{ArgGroup, Subcommand};
use overlay_config::PublicKey;
use overlay_control::api::DeviceExpiry;
use overlay_wire::Prefix;

use super::{lifetime, prefix_or_address};

#[derive(Debug, Subcommand)]
pub(crate) enum DeviceCommand {
    /// Let a device connect to this host, and print the file for its WireGuard client.
    ///
    /// The file has the device's private key, which is shown only this once and is not stored.
    Add(DeviceAddArgs),
    /// Every device of the cluster.
    List,
    /// One device in full.
    Show {
        /// Its name.
        name: String,
    },
    /// Change a device's networks or expiry. Its file stays valid.
    Set(DeviceSetArgs),
    /// Remove a device, and cut its open connections.
    Rm {
        /// Its name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeviceAddArgs {
    /// Its name, which rules write as `device:NAME`.
    pub(crate) name: String,
    /// A network whose containers and services it may reach. Repeat it for more.
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
    pub(crate) networks: Vec<String>,
    /// End its access after this time, as in 8h or 30d.
    #[arg(long, value_name = "DURATION|never", value_parser = expiry, default_value = "never")]
    pub(crate) expires: DeviceExpiry,
    /// Print the file as a QR code, for a phone.
    #[arg(long, conflicts_with = "public_key")]
    pub(crate) qr: bool,
    /// Use a key pair that the device has made. The file then lacks the private key.
    #[arg(long, value_name = "KEY")]
    pub(crate) public_key: Option<PublicKey>,
    /// The name or address at which the device reaches this host; default: its public address, if it has one.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) endpoint: Option<String>,
    /// Also send this range through the tunnel, such as a LAN behind a member. A rule has to allow it.
    #[arg(long = "route", value_name = "PREFIX", value_delimiter = ',', value_parser = prefix_or_address)]
    pub(crate) routes: Vec<Prefix>,
    /// Leave the device's DNS settings alone. It then does not resolve the cluster's names.
    #[arg(long)]
    pub(crate) no_dns: bool,
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct DeviceSetArgs {
    /// Its name.
    pub(crate) name: String,
    /// Replace its networks with these.
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',', group = "change")]
    pub(crate) networks: Vec<String>,
    /// Remove all its networks.
    #[arg(long, conflicts_with = "networks", group = "change")]
    pub(crate) no_networks: bool,
    /// End its access this long from now, as in 8h or 30d. This also renews an expired device.
    #[arg(long, value_name = "DURATION|never", value_parser = expiry, group = "change")]
    pub(crate) expires: Option<DeviceExpiry>,
}

fn expiry(text: &str) -> Result<DeviceExpiry, String> {
    match text {
        "never" => Ok(DeviceExpiry::Never),
        _ => lifetime(text).map(|time| DeviceExpiry::AfterSeconds(time.as_secs())),
    }
}
