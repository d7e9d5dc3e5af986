//! `overlayctl device add`: its keys, its output and its refusals.

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_netns_harness::{Binaries, HostSpec, Nat, run_in};
use overlay_tests::{Certified, Laptop, Overlay, can_make_namespaces, can_use, lab_name};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::{FILE, Site, eventually, on_site, talk};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn private_key_is_only_in_the_private_file() -> Result<()> {
    on_site("dvk", |site| {
        let server = site.serve("h2", "shop")?;
        site.shell("h1", "umask 022; overlayctl device add laptop --network shop > /run/laptop.conf")?;
        let path = site.lab.host("h1")?.path("/run/laptop.conf");
        assert_eq!(fs::metadata(&path)?.permissions().mode() & 0o777, 0o600);

        let laptop = Laptop::up(site.home(), &fs::read_to_string(path)?)?;
        talk(site.home(), server.v4())?;

        let mut stored = site.lab.exec("h1", &["tar", "-c", "/var/lib/overlay", "/run/overlay"])?.stdout;
        stored.extend(site.lab.log("h1")?.bytes());
        let is_stored = |bytes: &[u8]| stored.windows(bytes.len()).any(|window| window == bytes);
        let private_key = Laptop::setting(&laptop.file, "PrivateKey")?;
        assert!(is_stored(laptop.wg(&["show", "wg0", "public-key"])?.trim().as_bytes()));
        assert!(!is_stored(private_key.as_bytes()) && !is_stored(&STANDARD.decode(private_key)?[1..31]));
        drop(laptop);

        let (_, file) = site.shell(
            "h1",
            r#"key=$(wg genkey)
            overlayctl -q device add own --network shop --no-dns --endpoint 192.0.2.1 --public-key "$(wg pubkey <<< $key)"
            echo "PrivateKey = $key""#,
        )?;
        assert!(Laptop::setting(&file, "DNS").is_err());
        let _laptop = Laptop::up(site.home(), &file)?;
        talk(site.home(), server.v4()).map(drop)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn failed_addition_leaves_nothing_behind() -> Result<()> {
    on_site("dve", |site| {
        let (_, printed) = site.shell("h1", "overlayctl device add laptop")?;
        assert!(printed.contains("reaches no container or service yet"), "{printed}");
        assert!(site.ctl("h1", "device set laptop --network shpo")?.contains("do not exist yet: shpo"));
        let before = site.ctl("h1", "export")?;

        let same_key = format!("phone --public-key {}", site.device("h1", "laptop")?["public_key"]);
        let hosts_key = format!("phone --public-key {}", Laptop::setting(&printed, "PublicKey")?);
        let low_order = format!("phone --public-key {}", STANDARD.encode([0; 32]));
        for (words, message) in [
            ("laptop", "exists already"),
            ("'My Phone'", "is not a name"),
            ("../phone", "is not a name"),
            (&same_key, "the device laptop has the same key"),
            (&hosts_key, "has that key"),
            (&low_order, "no private key has"),
            ("phone --network 'a b'", "not the name of a network"),
            ("phone --endpoint $'a\\nPostUp = true'", "--endpoint is invalid"),
            ("phone --endpoint 10.42.0.1", "inside the overlay"),
            ("phone --route ::/0", "does not lead to the internet"),
            ("phone --route 192.0.2.0/24", "routed into itself"),
            ("phone --qr --route=172.16.{0..255}.0/24", "does not fit into a QR code"),
            ("phone > /dev/full", "its file cannot be written"),
        ] {
            site.refuses("h1", &format!("device add {words}"), message)?;
        }
        site.refuses("h2", "device add phone", "node promote h2 --policy-only")?;
        site.refuses("h2", "device rm laptop", "the `policy` permission")?;
        site.refuses("h1", "device rm phone", "there is no device")?;

        let (reader, closed_pipe) = std::io::pipe()?;
        drop(reader);
        let program = site.lab.program(site.lab.host("h1")?, "overlayctl");
        let output = site.lab.command("h1", &[&program, "device", "add", "phone"])?.stdout(closed_pipe).output()?;
        assert!(!output.status.success());

        assert_eq!(site.ctl("h1", "export")?, before);
        site.await_reservations("h1", 2)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cluster_without_an_authority_is_pointed_to_foreign_peers() -> Result<()> {
    if !can_make_namespaces("devices") {
        return Ok(());
    }
    let overlay =
        Overlay::start(&lab_name("dvs"), Binaries::for_tests()?, &HostSpec::numbered(2), 0, "wireguard", |_| ())?;
    let error = overlay.lab.ctl_ok("h1", &["device", "add", "laptop"]).unwrap_err();
    assert!(format!("{error:#}").contains("overlayctl peer add"), "{error:#}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_behind_nat_gives_its_public_address_once_a_member_has_seen_it() -> Result<()> {
    if !Laptop::can_use("devices") {
        return Ok(());
    }
    let hosts =
        [HostSpec::named("h1"), HostSpec::named("h2").behind(Nat::Cloud), HostSpec::named("home").behind(Nat::Carrier)];
    let cluster = Certified::standby_on(&lab_name("dvn"), Binaries::for_tests()?, &hosts)?;
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    cluster.init("home")?;
    let site = Site { lab: cluster.lab };

    let (_, alone) = site.shell("home", "overlayctl device add laptop")?;
    assert!(alone.contains("172.31.3.2:51821 is a private address"), "{alone}");
    site.ctl("home", "leave")?;

    site.promote_h2()?;
    site.ctl("h2", "device add early")?;
    eventually("the public address", || Ok(site.device("h2", "early")?["tunnel"]["endpoint"] == "192.0.2.2:51821"))?;

    let added = site.lab.ctl_json("h2", &["device", "add", "laptop", "--network", "default"])?;
    assert!(added["notes"].to_string().contains("has to forward UDP port 51821"), "{}", added["notes"]);
    let server = site.serve("h1", "default")?;
    let _laptop = Laptop::up(site.home(), added["file"].as_str().unwrap())?;
    talk(site.home(), server.v4()).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn qr_code_is_read_by_zbar_and_connects() -> Result<()> {
    if !can_use("devices", &[("command -v zbarimg", "zbar-tools")]) {
        return Ok(());
    }
    on_site("dvq", |site| {
        let server = site.serve("h2", "shop")?;
        site.save(&screenshot(&site.ctl("h1", "device add phone --network shop --qr")?))?;
        let file = run_in(&site.lab.view("h1")?, &["zbarimg", "--nodbus", "--quiet", "--raw", &format!("pbm:{FILE}")])?;

        let _phone = Laptop::up(site.home(), &file)?;
        talk(site.home(), server.v4()).map(drop)
    })
}

/// Draws white block characters on black as a plain PBM image. They have to fit into 80 columns.
fn screenshot(printed: &str) -> String {
    const SCALE: usize = 4;

    let mut rows = Vec::new();
    for line in printed.lines() {
        let blocks = line.strip_prefix("\u{1b}[38;5;231;48;5;16m").unwrap().strip_suffix("\u{1b}[0m").unwrap();
        assert!(blocks.chars().count() <= 80);

        for white in ["█▀", "█▄"] {
            let pixels = blocks.chars().map(|block| if white.contains(block) { "0" } else { "1" }.repeat(SCALE));
            rows.extend(vec![pixels.collect::<String>(); SCALE]);
        }
    }
    format!("P1\n{} {}\n{}\n", rows[0].len(), rows.len(), rows.join("\n"))
}
