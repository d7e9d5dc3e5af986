//! The commands of membership.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use overlay_control::Timestamp;
use overlay_wire::membership::CaId;
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Prefix};

use super::{NewMemberArgs, SetupStepArgs, duration, lifetime};

#[derive(Debug, clap::Args)]
pub(crate) struct UnderlayArgs {
    /// Underlay prefixes inside which this host accepts unencrypted packets.
    #[arg(long = "trusted-underlay", value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) trusted: Vec<Prefix>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PassphraseArgs {
    /// A file of mode 0600 with the passphrase; default: ask on the terminal.
    #[arg(long = "passphrase-file", value_name = "PATH")]
    pub(crate) path: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// The cluster's name.
    #[arg(required_unless_present = "restore")]
    pub(crate) cluster: Option<String>,
    /// The prefixes that all subnets come from: one of IPv4, and one of IPv6 where wanted. Each host takes a /24 and a /64.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',', required_unless_present = "restore")]
    pub(crate) pool: Vec<Prefix>,
    #[command(flatten)]
    pub(crate) member: NewMemberArgs,
    #[command(flatten)]
    pub(crate) underlay: UnderlayArgs,
    /// The encapsulation of the cluster; gre and ipip need a trusted underlay.
    #[arg(long, short, default_value = "wireguard")]
    pub(crate) encapsulation: Encapsulation,
    /// What happens to packets that no rule matches: open, members or deny.
    #[arg(long, default_value = "members")]
    pub(crate) policy: DefaultPolicy,
    /// Rebuild a cluster that has lost all its hosts, from a file that `ca export` wrote. It has the name, pool and settings.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cluster", "pool", "encapsulation", "policy"])]
    pub(crate) restore: Option<PathBuf>,
    /// With --restore: a file of mode 0600 with the passphrase; default: ask on the terminal.
    #[arg(long, value_name = "PATH", requires = "restore", conflicts_with = "cluster")]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// With --restore: this host's subnet, one per family; default: ones that the backup has reserved.
    #[arg(
        long = "subnet",
        value_name = "PREFIX",
        value_delimiter = ',',
        requires = "restore",
        conflicts_with = "cluster"
    )]
    pub(crate) subnets: Vec<Prefix>,
    /// With --restore and --name: the cluster's file, from which this host takes its subnets and labels.
    #[arg(long, value_name = "FILE", requires_all = ["restore", "name"], conflicts_with_all = ["cluster", "subnets"])]
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InviteArgs {
    /// How many hosts the token admits: at most 1024, or a million short-lived ones.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) uses: u32,
    /// Make the hosts short-lived: one that stays silent for this long, as in 10m, is removed, and its subnet is free again.
    #[arg(long, value_name = "TIME", value_parser = ephemeral_timeout)]
    pub(crate) ephemeral: Option<Duration>,
    /// How long the token is valid, as in 30m, 24h or 7d; a number alone means seconds.
    #[arg(long = "expires", visible_alias = "ttl", value_name = "TIME", default_value = "1h", value_parser = ttl)]
    pub(crate) ttl: TokenTtl,
    /// A label that the hosts get, as KEY=VALUE.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub(crate) labels: Vec<String>,
    /// The host's subnet, one per family; default: those that the cluster's file has for --name, or the next free ones.
    #[arg(long = "subnet", value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) subnets: Vec<Prefix>,
    /// The host's name; default: what the host asks for.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Let the hosts change the policy of the whole cluster.
    #[arg(long)]
    pub(crate) allow_policy: bool,
}

/// The lifetime of a token as it was written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TokenTtl {
    pub(crate) seconds: u64,
    pub(crate) has_unit: bool,
}

/// A restart of the daemon must fit into it.
fn ephemeral_timeout(text: &str) -> Result<Duration, String> {
    Some(lifetime(text)?).filter(|time| time.as_secs() >= 10).ok_or_else(|| "expected at least 10s".to_owned())
}

fn ttl(text: &str) -> Result<TokenTtl, String> {
    Ok(TokenTtl { seconds: lifetime(text)?.as_secs(), has_unit: text.ends_with(char::is_alphabetic) })
}

#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// What `overlayctl invite` printed; `@FILE` reads it from a file, `-` from standard input.
    pub(crate) token: String,
    #[command(flatten)]
    pub(crate) member: NewMemberArgs,
    #[command(flatten)]
    pub(crate) underlay: UnderlayArgs,
    /// Also ask at this address or name, with or without a port: the issuer's public one, or any member's.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) at: Vec<String>,
    /// The HTTP proxy to use if UDP gets no answer; default: HTTPS_PROXY.
    #[arg(long, value_name = "URL")]
    pub(crate) proxy: Option<overlay_config::HttpProxy>,
    /// How long to wait for the first packets.
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// Keep the identity key, to come back as the same host. `join --name NEW` then renames it.
    #[arg(long)]
    pub(crate) keep_identity: bool,
    /// Also delete the keys of this host's proxy, before `node rm --retired`. It works after leaving too.
    #[arg(long, conflicts_with = "keep_identity")]
    pub(crate) retire: bool,
    /// The proxy's state directory.
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/overlay-proxy", requires = "retire")]
    pub(crate) proxy_state: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Every token made here.
    List,
    /// One token with the hosts that it admitted, but without its secret.
    Show {
        /// Its id, as `token list` shows it.
        id: String,
    },
    /// Revoke a token; hosts it admitted stay members.
    Revoke {
        /// Its id, as `token list` shows it.
        id: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// The certificates of all members.
    List,
    /// One certificate in full.
    Show {
        /// The member's name or host id; default: this host.
        member: Option<String>,
    },
    /// Ask an issuer for a new certificate for this host now.
    Renew,
    /// Revoke a member permanently: its key is never accepted again.
    Revoke {
        /// The member's name or host id.
        member: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Every host of the cluster, this one included.
    List,
    /// One host in full.
    Show {
        /// Its name or host id; default: this host.
        member: Option<String>,
    },
    /// Install this release on another host over SSH, and make it a member; run it on an issuer.
    Add(NodeAddArgs),
    /// Give a member the permissions that sites, proxies, addresses and rules grant to its name; run it on an issuer.
    Grant {
        /// The member's name or host id.
        member: String,
    },
    /// Make a member an issuer that can change the whole cluster; run it on an issuer.
    Promote {
        /// The member's name or host id.
        member: String,
        /// Give it only the `policy` permission: it can change definitions, but cannot admit or remove hosts.
        #[arg(long)]
        policy_only: bool,
    },
    /// Take the `policy` permission and the authority's key from a member; run it on an issuer.
    Demote {
        /// The member's name or host id.
        member: String,
    },
    /// Revoke a member permanently, and free its subnets after 31 days if this issuer admitted it.
    #[command(visible_alias = "forget")]
    Rm {
        /// The member's name or host id.
        member: String,
        /// Confirm that no outsider has its keys. Otherwise a proxy that it ran replaces its inner authority and its
        /// public certificates.
        #[arg(long)]
        retired: bool,
    },
}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct NodeAddArgs {
    /// The login: USER@HOST, USER@HOST:PORT, an ssh:// address, or an alias from your SSH configuration.
    #[arg(value_parser = destination)]
    pub(crate) destination: String,
    #[command(flatten)]
    pub(crate) member: NewMemberArgs,
    /// This release's .deb, .rpm or .tar.gz for that host; default: the files that are installed here.
    #[arg(long, value_name = "FILE")]
    pub(crate) package: Option<PathBuf>,
    /// The private key to log in with, as for `ssh -i`.
    #[arg(long, short = 'i', value_name = "FILE")]
    pub(crate) ssh_key: Option<PathBuf>,
    /// An option for `ssh -o`, such as ProxyJump=bastion.
    #[arg(long = "ssh-option", short = 'o', value_name = "OPTION")]
    pub(crate) ssh_options: Vec<String>,
    /// An address or name at which the new host reaches this one, if this one is behind NAT.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) at: Vec<String>,
    /// Keep the host out of the proxy and the domains that `setup --domain` made.
    #[arg(long)]
    pub(crate) no_sites: bool,
    #[command(flatten)]
    pub(crate) steps: SetupStepArgs,
}

/// Refuses what `ssh` could take for an option, or pass to the shell of a `ProxyCommand`.
fn destination(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_alphanumeric() || "@.-_:/[]%+=".contains(c);
    let mut parts = text.trim_start_matches("ssh://").split('@');
    if !text.chars().all(is_plain) || parts.any(|part| part.is_empty() || part.starts_with('-')) {
        return Err("expected USER@HOST, USER@HOST:PORT or an alias from your SSH configuration".to_owned());
    }
    Ok(text.to_owned())
}

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// The authority's keys that have signed the members' certificates, and the issuers.
    Show,
    /// Write the authority's key to a file, encrypted with a passphrase, for a backup or a second issuer.
    Export {
        /// The file; an existing one is never overwritten.
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
    /// Make this member an issuer with a file that `ca export` wrote.
    Import {
        /// The file.
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
    /// Replace the authority's key; the old one stays trusted until `--finish`.
    Rotate {
        /// Retire the old key: what it signed is no longer trusted.
        #[arg(long)]
        finish: bool,
        /// Cut off hosts that have no certificate from the new key; each has to rejoin.
        #[arg(long, requires = "finish")]
        force: bool,
    },
    /// Write a new recovery key to a file, encrypted with a passphrase, and announce it from this issuer. No daemon sees the key.
    RecoveryKey(RecoveryKeyArgs),
    /// Pin a recovery key on this host, in place of the one that it has.
    Pin {
        /// The fingerprint that `ca recovery-key` printed.
        fingerprint: CaId,
    },
    /// Replace a stolen authority with the recovery key. This host becomes the only issuer.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RecoveryKeyArgs {
    /// The file; an existing one is never overwritten.
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) passphrase: PassphraseArgs,
    /// The file of the current recovery key, which hands over to the new one on all hosts.
    #[arg(long, value_name = "FILE")]
    pub(crate) replace: Option<PathBuf>,
    /// A file of mode 0600 with that key's passphrase; default: ask on the terminal.
    #[arg(long, value_name = "PATH", requires = "replace")]
    pub(crate) old_passphrase_file: Option<PathBuf>,
    /// Create a key even if the current one is not available. Each other host then needs `ca pin`.
    #[arg(long, conflicts_with = "replace")]
    pub(crate) force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    /// The file that `ca recovery-key` wrote.
    pub(crate) file: PathBuf,
    /// A time before the theft, such as 3d or 2026-01-31T12:00:00Z. Later admissions and revocations are undone.
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    pub(crate) since: Timestamp,
    /// Keep these hosts although they were issuers or joined later; names or ids.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) keep: Vec<String>,
    /// Revoke these hosts too; names or ids.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) without: Vec<String>,
    /// Open the key and show which hosts would be kept, but change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) passphrase: PassphraseArgs,
}

/// Parses a time as our commands print it, or an age.
fn past_time(text: &str) -> Result<Timestamp, String> {
    // A forgotten `d` would put the time after the theft.
    if text.parse::<u64>().is_ok() {
        return Err(format!("an age needs a unit, as in {text}d or {text}h"));
    }

    let now = SystemTime::now();
    let time = match text.parse().or_else(|_| text.replace('Z', ".000Z").parse()) {
        Ok(time) => time,
        Err(_) => {
            let age =
                lifetime(text).map_err(|_| "expected an age such as 3d, or a time such as 2026-01-31T12:00:00Z")?;
            Timestamp::from(now - age)
        }
    };
    if time <= Timestamp::from(now) { Ok(time) } else { Err("that time is in the future; times are in UTC".to_owned()) }
}
