//! Runs the commands of the Kubernetes guides as they stand on the page.
//!
//! Commands run on the administrator's machine, which is [`API_HOST`], in a directory that has `dist` and `examples`. The comments
//! `# on each node` and `# on the machine` move them to all nodes and to [`OUTSIDE_HOST`].

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, OUTSIDE_HOST};
use overlay_netns_harness::workspace;
use std::process::{Command, Output, Stdio};

use crate::page::{Block, Page, Step, output};

/// The guide to the installation and to network policies.
pub const KUBERNETES: &str = "docs/guide/kubernetes.md";
/// The guide to troubleshooting.
pub const TROUBLESHOOTING: &str = "docs/guide/kubernetes-troubleshooting.md";
/// The guide to moving from flannel.
pub const FROM_FLANNEL: &str = "docs/guide/kubernetes-move.md";
/// The guide to the HTTP gateway.
pub const GATEWAY_GUIDE: &str = "docs/guide/kubernetes-gateway.md#The gateway";
/// The guide to the gateway on another network plugin.
pub const GATEWAY_ONLY: &str = "docs/guide/kubernetes-gateway.md#Keep your network plugin";
/// The guide to the mesh.
pub const MESH_GUIDE: &str = "docs/guide/kubernetes-gateway.md#The mesh";
/// The guide to moving from ingress-nginx.
pub const FROM_NGINX: &str = "docs/guide/kubernetes-move.md";

/// The directory that commands run in, on a node and on the administrator's machine.
pub const HOME: &str = "/var/lib";
/// How many seconds one command may take. One of them is a loop without an end of its own.
const TIMEOUT_S: &str = "300";
/// Everything runs as root already.
const SUDO: &str = r#"sudo() { "$@"; }"#;

/// One command of a page.
#[derive(Debug, Clone)]
pub struct Line {
    /// The page and the line of its block.
    place: String,
    host: String,
    command: String,
    exit_code: i32,
    prints: String,
}

/// The blocks of a page. With `PATH#HEADING`, they are only those under that second-level heading.
pub fn blocks(page: &str) -> Result<Vec<Block>> {
    let Some((path, section)) = page.split_once('#') else { return Ok(Page::load(page)?.blocks) };
    let mut blocks = Page::load(path)?.blocks;
    blocks.retain(|block| block.section == section);
    Ok(blocks)
}

/// The commands of the block that begins with `start`. It fails unless there are `N`, so that a new one cannot go unnoticed.
pub fn block<const N: usize>(page: &str, start: &str) -> Result<[Line; N]> {
    lines(page, start)?.try_into().ok().with_context(|| format!("{page}: the block `{start}` has not {N} commands"))
}

/// The commands of the block that begins with `start`, however many there are.
pub fn lines(page: &str, start: &str) -> Result<Vec<Line>> {
    let mut found = blocks(page)?;
    found.retain(|block| block.has_commands() && block.first_command().starts_with(start));
    ensure!(found.len() == 1, "{page} has {} blocks that begin with `{start}`, instead of one", found.len());

    let block = found.remove(0);
    let place = format!("{}:{}", block.page, block.line);
    let line = |step| match step {
        Step::Run { host, command, exit_code, prints } => {
            Ok(Line { place: place.clone(), host, command, exit_code, prints })
        }
        Step::Append { .. } => bail!("{place} holds no commands"),
    };
    block.steps()?.into_iter().map(line).collect()
}

impl Line {
    /// The command, without its comment.
    pub fn command(&self) -> &str {
        &self.command
    }

    /// Replaces a placeholder.
    pub fn with(&self, placeholder: &str, value: &str) -> Line {
        self.changed(self.command.replace(placeholder, value))
    }

    /// Runs a script in the same shell first, for what the page takes for granted.
    pub fn after(&self, script: &str) -> Line {
        self.changed(format!("{script}\n{}", self.command))
    }

    /// Runs the command on a terminal, and answers its question with yes.
    pub fn confirmed(&self) -> Line {
        self.changed(format!("echo y | script -qec '{}' /dev/null", self.command.replace('\'', r"'\''")))
    }

    /// Expects an exit code that the page explains in its text.
    pub fn exiting_with(&self, exit_code: i32) -> Line {
        Line { exit_code, ..self.clone() }
    }

    /// Runs the command where the page says, and returns what it printed. It fails unless it ends as the page says.
    pub fn run(&self, cluster: &Kubernetes) -> Result<String> {
        let hosts = match self.host.as_str() {
            "h1" => vec![API_HOST.to_owned()],
            "each node" => cluster.spec().node_names(),
            "the machine" => vec![OUTSIDE_HOST.to_owned()],
            other => bail!("{}: the lab has no host for `# on {other}`", self.place),
        };
        hosts.iter().map(|host| self.run_on(cluster, host)).collect()
    }

    /// Like [`Line::run`], on one host.
    pub fn run_on(&self, cluster: &Kubernetes, host: &str) -> Result<String> {
        let script = |setup: &str| format!("{SUDO}\n{setup}\n{}", self.command);
        let shell = ["timeout", TIMEOUT_S, "bash", "-o", "pipefail", "-ec"];
        let command = if host == OUTSIDE_HOST {
            let lab = cluster.lab();
            let script = script(r#"overlayctl() { "$0" "$@"; }"#);
            let mut command =
                lab.command(host, &[&shell[..], &[&script, &lab.program(lab.host(host)?, "overlayctl")]].concat())?;
            command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
            command
        } else {
            let script = script(&format!(r#"cd {HOME}; [ -e dist ] || ln -s "$0/dist" "$0/examples" ."#));
            cluster.host(host).command(&[&shell[..], &[&script, &workspace().to_string_lossy()]].concat())?
        };
        self.finish(command, host)
    }

    /// Runs the command outside the lab, at the root of the source tree.
    pub fn run_in_workspace(&self) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-ec", &self.command]).current_dir(workspace());
        self.finish(command, "this machine")
    }

    fn finish(&self, mut command: Command, host: &str) -> Result<String> {
        let Output { status, stdout, stderr } = command.stdin(Stdio::null()).output()?;
        let [printed, errors] = [&stdout, &stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(
            status.code() == Some(self.exit_code) && output::matches(&self.prints, &printed),
            "{}: `{}` on {host} ended with {status}; expected are {} and the output {:?}\n{printed}{errors}",
            self.place,
            self.command,
            self.exit_code,
            self.prints
        );
        Ok(printed.into_owned())
    }

    fn changed(&self, command: String) -> Line {
        Line { command, ..self.clone() }
    }
}
