//! Choosing the cipher of running hosts.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{CONFIG_PATH, Lab, wait_for};
use overlay_wire::Cipher;
use std::fs;

/// Writes the cipher into a host's file, and reloads that.
pub fn ask_for(lab: &Lab, host: &str, cipher: Cipher) -> Result<()> {
    let path = lab.host(host)?.path(CONFIG_PATH);
    let old = fs::read_to_string(&path).unwrap_or_default();
    let mut lines: Vec<&str> = old.lines().filter(|line| !line.starts_with("cipher =")).collect();
    if !lines.contains(&"[overlay]") {
        lines.push("[overlay]");
    }
    let text = (lines.join("\n") + "\n").replace("[overlay]\n", &format!("[overlay]\ncipher = \"{cipher}\"\n"));
    fs::write(path, text)?;
    lab.ctl_ok(host, &["config", "reload"]).map(drop)
}

/// Waits until each of these hosts uses the cipher towards all others of them.
pub fn await_use(lab: &Lab, hosts: &[&str], cipher: Cipher) -> Result<()> {
    let is_used = |host: &&str| {
        let peers = lab.status(host).map(|status| status.peers).unwrap_or_default();
        let using = peers.iter().filter(|it| hosts.contains(&&*it.name) && it.cipher.as_deref() == Some(cipher.name()));
        using.count() == hosts.len() - 1
    };
    wait_for(&format!("{cipher} between {hosts:?}"), MAX_WAIT, || hosts.iter().all(is_used).then_some(()))?;
    Ok(())
}

/// Does both, unless the cipher is the default.
pub fn agree_on(lab: &Lab, hosts: &[&str], cipher: Cipher) -> Result<()> {
    if cipher == Cipher::ChaCha20Poly1305 {
        return Ok(());
    }
    // It shows for a moment whenever a host starts.
    lab.expect_problems(&["AES_UNUSED"]);
    hosts.iter().try_for_each(|host| ask_for(lab, host, cipher))?;
    await_use(lab, hosts, cipher)
}
