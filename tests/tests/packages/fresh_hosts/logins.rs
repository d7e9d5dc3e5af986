//! The ways in which `node add` logs in and becomes root.

use anyhow::Result;
use overlay_tests::page::Block;
use serde_json::Value;

use super::hosts::Hosts;
use super::terminal::{LIMIT, QUESTION, Terminal};

const PASSWORD_PROMPT: &str = "password for sudo";
const PASSWORD: &str = r#"it's $a \ "secret""#;

/// A user with tcsh and a talkative profile, whose sudo always wants the password and logs all input and output.
const ADD_ODD_USER: &str = r#"
useradd --create-home --shell /usr/bin/tcsh odd
cp -r /home/admin/.ssh /home/odd && chown -R odd /home/odd
printf '%s\n' 'echo "{ welcome"' 'echo -n user=0' >/home/odd/.cshrc
chpasswd </root/password
printf '%s\n' 'Defaults:odd timestamp_timeout=0, log_input, log_output, !compress_io' 'odd ALL=(ALL) ALL' >/etc/sudoers.d/odd
"#;
const ADD_PORT: &str = r"printf 'Port 22\nPort 2222\n' >/etc/ssh/sshd_config.d/port.conf; systemctl restart ssh";
const ADD_ALIAS: &str = "cat >/home/admin/.ssh/config <<END
Host box
  HostName h2
  Port 2222
  User odd
  RequestTTY force
  RemoteCommand tmux
  ProxyCommand sh -c 'id -un >/tmp/proxy-user; exec busybox nc %h %p'
END";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refused_login_or_plan_changes_nothing() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("refuse")? else { return Ok(()) };
    let Hosts { h1, h2, .. } = &hosts;

    hosts.add("--yes -- -oProxyCommand=false")?.expect(2, "USER@HOST")?;
    hosts.add("--yes admin@h2:1")?.expect(1, "Connection refused")?;
    hosts.add("--yes admin@h2 --name h1")?.expect(5, "another member has the name")?;

    let mut unknown = hosts.add("--yes admin@192.0.2.2")?;
    unknown.answer("(yes/no", "no")?;
    unknown.expect(1, "Host key verification failed")?;
    h1.sh("cd /home/admin; echo 192.0.2.2 $(cat key.pub) >>.ssh/known_hosts")?;
    hosts.add("--yes admin@192.0.2.2")?.expect(1, "IDENTIFICATION HAS CHANGED")?;

    hosts.add("admin@h2 --dry-run")?.expect(0, "install nftables")?;
    hosts.add("admin@h2 </dev/null")?.expect(2, "--yes")?;
    for (keys, text) in [("n\n", "nothing was changed"), ("\x03", "interrupted")] {
        let mut asked = hosts.add("admin@h2")?;
        asked.await_text(QUESTION)?;
        asked.press(keys)?;
        asked.expect(1, text)?;
    }

    h2.sh("hostname h1")?;
    hosts.add("admin@h2 --dry-run")?.expect(0, "join the cluster overlay as h2")?;

    h2.sh(r#"cd /usr/local/bin; echo '[ $1 = -m ] && echo riscv64 || /bin/uname $1' >uname; chmod +x uname"#)?;
    hosts.add("--yes admin@h2")?.expect(1, "for riscv64 with --package")?;

    h2.sh("echo 'admin ALL=(ALL) ALL' >/etc/sudoers.d/admin")?;
    Terminal::start(h1, "sudo setsid --wait overlayctl node add --yes admin@h2")?.expect(6, "wants a password")?;
    h2.sh("printf 'Defaults !authenticate\\n' >/etc/sudoers.d/admin")?;
    hosts.add("--yes admin@h2")?.expect(6, "not in the sudoers file")?;
    h2.sh("rm /usr/bin/sudo")?;
    hosts.add("--yes admin@h2")?.expect(6, "sudo is not installed")?;

    assert!(hosts.list("token", "tokens")?.is_empty());
    h2.sh("test ! -e /usr/bin/overlayd; test ! -e /usr/sbin/nft")?;
    hosts.await_tidy()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn odd_login_with_a_password_joins_once_and_logs_no_secret() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("login")? else { return Ok(()) };
    let Hosts { h1, h2, .. } = &hosts;
    std::fs::write(h2.path("/root/password"), format!("odd:{PASSWORD}\n"))?;
    h2.sh(ADD_ODD_USER)?;
    h2.sh(ADD_PORT)?;
    h1.sh(ADD_ALIAS)?;
    h1.sh("overlayctl setup --yes --domain a.test --acme-email a@a.test --acme-directory https://192.0.2.3/dir")?;

    let mut adding = hosts.add("box")?;
    adding.answer(PASSWORD_PROMPT, "wrong")?;
    adding.answer(PASSWORD_PROMPT, PASSWORD)?;
    adding.answer(QUESTION, "y")?;
    assert!(!adding.expect(0, "h2 is a member")?.contains("secret"));

    // Nobody has typed its name, and it still gets the rights that are given to it now.
    h2.sh("systemctl is-active overlay-proxy; overlayctl status --check")?;
    assert_eq!(h1.sh("cat /tmp/proxy-user")?, "admin\n");
    assert_eq!(h2.until("journalctl | grep -c 'Accepted publickey'", LIMIT)?, "1");
    let logs = "{ journalctl --all; find /var/log -type f ! -name '*.journal' -exec cat {} +; }";
    assert!(h2.sh(logs)?.contains("overlay.setup/v1"), "sudo logs nothing");
    for machine in [h1, h2] {
        let logged = machine.sh(logs)?;
        assert!(!logged.contains("OVL1-") && !logged.contains(PASSWORD));
    }

    let guide = Block::find("docs/guide/install.md", "sudo overlayctl node add")?;
    let mut repeating = Terminal::start(h1, guide.first_command())?;
    repeating.answer(QUESTION, "y")?;
    repeating.expect(0, "h2 is a member")?;

    h2.sh("rm /usr/bin/sudo; cp -rT /home/admin/.ssh /root/.ssh")?;
    for destination in ["root@h2:2222", "ssh://root@h2:2222"] {
        let again: Value = serde_json::from_str(&hosts.add(&format!("--json --yes {destination}"))?.expect(0, "")?)?;
        assert_eq!((&again["name"], &again["changed"]), (&"h2".into(), &false.into()));
    }
    assert_eq!(hosts.list("token", "tokens")?.len(), 1);
    hosts.assert_members(&["h1", "h2"])
}
