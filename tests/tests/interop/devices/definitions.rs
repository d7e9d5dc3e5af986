//! Devices in the cluster's file, and the reservations that follow their definitions.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::{AddressHold, call};
use overlay_tests::Laptop;
use std::collections::BTreeSet;

use super::{FILE, eventually, on_site, talk};

/// The table of a device whose key is made from a number.
fn table(name: &str, key: u16, host: &str, address: &str) -> String {
    let key = STANDARD.encode([&key.to_le_bytes()[..], &[7; 30]].concat());
    format!("[device.{name}]\nhost = '{host}'\npublic_key = '{key}'\naddresses = '{address}'\n")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn export_brings_a_device_back_and_a_trial_keeps_its_addresses() -> Result<()> {
    on_site("dvd", |site| {
        let server = site.serve("h2", "shop")?;
        site.promote_h2()?;
        let file = site.ctl("h1", "device add laptop --network shop,bank --expires 30d")?;

        let exported = site.ctl("h1", "export")?;
        assert!(exported.contains("[device.laptop]") && exported.contains("host = \"h1\""), "{exported}");
        site.save(&exported)?;
        assert!(site.ctl("h2", &format!("apply {FILE} --prune"))?.starts_with("unchanged"));

        site.ctl("h1", "device rm laptop")?;
        site.await_reservations("h1", 0)?;
        site.refuses("h1", &format!("diff {FILE}"), "the device laptop is only in the file")?;
        site.ctl("h2", &format!("apply {FILE}"))?;
        site.await_state("h1", "laptop", "idle")?;
        assert_eq!(site.ctl("h1", "export")?, exported);
        let _laptop = Laptop::up(site.home(), &file)?;
        talk(site.home(), server.v4())?;

        site.save(&format!("[network.shop]\n[network.bank]\n{}", table("guest", 1, "h1", "10.42.0.9")))?;
        site.ctl("h1", &format!("apply {FILE} --prune --confirm 10m"))?;
        site.await_reservations("h1", 3)?;
        site.ctl("h1", "changes rollback")?;
        site.await_reservations("h1", 2)?;
        talk(site.home(), server.v4())?;

        site.ctl("h1", &format!("apply {FILE} --confirm 2s"))?;
        site.await_reservations("h1", 2)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mistakes_are_refused_and_unusable_devices_are_reported() -> Result<()> {
    on_site("dvp", |site| {
        let apply = format!("apply {FILE}");
        let local = site.serve("h1", "default")?.v4().ip().to_string();
        let valid = table("a", 1, "h1", "10.42.0.9");
        let crowd = (0..1025).map(|n| table(&format!("d{n}"), n, "h1", &format!("fd42::1:{n}"))).collect();

        // A new device with such an address is skipped, so that the file of a rebuilt cluster still applies.
        let unusable = [("10.42.1.9", "is not among"), ("10.42.0.1", "is not among"), (&local, "is in use on h1")];
        for (address, why) in unusable {
            site.save(&table("a", 1, "h1", address))?;
            let printed = site.ctl("h1", &apply)?;
            assert!(printed.contains(&format!("the device a is skipped, because {address} {why}")), "{printed}");
        }

        for (text, message) in [
            (valid.clone() + &table("b", 2, "h1", "10.42.0.9"), "the device a has 10.42.0.9 too"),
            (valid.clone() + &table("b", 1, "h2", "10.42.1.9"), "the device a has the same key"),
            (valid.clone() + "expires = '2027-02-30'", "input:5: device.\"a\".expires"),
            (valid.clone() + "expires = 2027-02-01T12:00:00", "expected a time such as"),
            (valid.clone() + "private_key = 'a'", "input:5:"),
            ("[device.a]".to_owned(), "it has 3 errors"),
            (crowd, "a cluster can have 1024"),
        ] {
            site.save(&text)?;
            site.refuses("h1", &apply, message)?;
        }

        for time in ["2020-02-02", "2020-02-02T05:30:00+05:30", "'2020-02-01 19:00:00.5-05:00'"] {
            site.save(&format!("{valid}expires = {time}"))?;
            site.ctl("h1", &apply)?;
            assert_eq!(site.device("h1", "a")?["expires"], "2020-02-02T00:00:00Z", "{time}");
        }

        for (address, why) in unusable {
            site.save(&table("a", 1, "h1", address))?;
            site.refuses("h1", &apply, &format!("input:4: device.\"a\".addresses: {address} {why}"))?;
        }

        site.save(&(valid + "expires = '2020-02-01'\n" + &table("b", 2, "h9", "10.42.9.9")))?;
        let printed = site.ctl("h1", &apply)?;
        assert!(printed.contains("a has expired") && printed.contains("h9 is not a member"), "{printed}");

        // Only h2 knows that its address is taken.
        site.ctl("h2", "ipam reserve 10.42.1.9")?;
        site.save(&table("b", 2, "h2", "10.42.1.9"))?;
        site.ctl("h1", &apply)?;
        eventually("h2 to report the address", || site.has_problem("h2"))?;
        site.ctl("h2", "ipam release 10.42.1.9")?;
        site.await_state("h2", "b", "idle")?;
        eventually("the problem to go", || Ok(!site.has_problem("h2")?))?;
        assert!(!site.has_problem("h1")?);

        site.lab.stop_daemon("h2")?;
        site.ctl("h1", "node forget h2")?;
        eventually("h1 to report the host", || site.has_problem("h1"))?;
        site.save(&site.ctl("h1", "export")?)?;
        site.ctl("h1", &format!("diff {FILE}"))?;
        site.ctl("h1", "device rm b")?;
        assert!(!site.has_problem("h1")?);
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn reservation_that_a_crash_has_left_is_released() -> Result<()> {
    on_site("dvc", |site| {
        let within = "10.42.0.0/24".parse()?;
        let hold = AddressHold { owner: "device/half".to_owned(), within, address: None, network: None, part: None };
        site.lab.control("h1")?.call(call::AddressHold(hold))?;

        site.lab.kill_daemon("h1")?;
        site.lab.start_daemon("h1")?;
        site.await_reservations("h1", 0)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hundred_devices_added_at_once_get_their_own_addresses() -> Result<()> {
    on_site("dvh", |site| {
        let server = site.serve("h2", "shop")?;
        let add = "seq 100 | xargs -P 8 -I @ sh -c 'overlayctl -q device add d@ --network shop > /run/d@.conf'";
        assert_eq!(site.shell("h1", add)?, (true, String::new()));

        let list = site.lab.ctl_json("h1", &["device", "list"])?;
        let usable = list["devices"].as_array().context("no list")?.iter().filter(|device| device["state"] == "idle");
        assert_eq!(usable.map(|device| device["addresses"][0].as_str()).collect::<BTreeSet<_>>().len(), 100);
        site.await_reservations("h1", 200)?;

        for number in [1, 50, 100] {
            let file = std::fs::read_to_string(site.lab.host("h1")?.path(&format!("/run/d{number}.conf")))?;
            let _laptop = Laptop::up(site.home(), &file)?;
            talk(site.home(), server.v4())?;
        }

        // Most of these never connect, and the others have gone to sleep.
        site.lab.take_over("h1")?;
        eventually("h1 to be healthy", || Ok(site.ctl("h1", "status --check").is_ok()))
    })
}
