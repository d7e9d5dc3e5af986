//! Tests that removals last, and that exit code 0 means that a change is active.

use overlay_tests::Disk;

use super::*;

const ADD_PHONE: &str = "device add phone --network default --endpoint 192.0.2.1";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn permanent_change_is_judged_against_what_remains_after_trials() -> Result<()> {
    if !can_make_namespaces("lasting") {
        return Ok(());
    }
    let fleet = Fleet::start("lasting", 2)?;
    let _logs = fleet.0.lab.logs_on_failure();
    fleet.expect(0, "h1", "service add web --port 80")?;
    fleet.expect(0, "h1", "proxy add edge --hosts h1")?;
    let good = fleet.0.lab.ctl_ok("h1", &["export"])?;

    fleet.save("h1", &format!("{}[network.extra]", policy(1)))?;
    for line in ["apply FILE", ADD_PHONE, "site add x.test --to web", "service add more --port 80"] {
        fleet.expect(0, "h1", line)?;
    }
    fleet.save("h1", &good)?;
    fleet.expect(0, "h1", "apply FILE --prune --confirm 1h")?;
    fleet.says(1, "h1", "diff FILE", "the device phone matches the file only while its trial runs")?;

    fleet.expect(0, "h1", "site rm x.test")?;
    fleet.expect(0, "h1", "apply FILE --prune")?;
    fleet.expect(0, "h1", "diff FILE")?;
    for host in ["h1", "h2"] {
        ensure!(fleet.0.lab.ctl_ok(host, &["export"])? == good, "a trial is left on {host}");
    }

    // An unrelated key must not make the loss of a guard permanent.
    fleet.expect(0, "h1", "site add y.test --to web --set private=true")?;
    fleet.expect(0, "h1", "site set y.test --unset private --confirm 1h")?;
    fleet.says(5, "h1", "site set y.test --set timeout=9s", "private")?;
    fleet.save("h1", &fleet.0.lab.ctl_ok("h1", &["export"])?)?;
    fleet.says(20, "h1", "--refuse-opening apply FILE", "y.test")?;
    fleet.expect(0, "h1", "--refuse-opening changes rollback")?;
    fleet.save("h1", &good)?;
    fleet.expect(0, "h1", "--refuse-opening apply FILE --prune")?;
    fleet.expect(0, "h1", "--refuse-opening proxy rm edge").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn key_of_a_removed_device_returns_neither_by_a_file_nor_from_a_partition() -> Result<()> {
    if !can_make_namespaces("banned") {
        return Ok(());
    }
    let fleet = Fleet::start("banned", 2)?;
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    let empty = lab.ctl_ok("h1", &["export"])?;
    fleet.expect(0, "h1", ADD_PHONE)?;
    let with_phone = lab.ctl_ok("h1", &["export"])?;

    // Pruning bans nothing.
    for text in [&empty, &with_phone] {
        fleet.save("h1", text)?;
        fleet.expect(0, "h1", "apply FILE --prune")?;
    }

    lab.cut("h2")?;
    fleet.expect(0, "h1", "device rm phone")?;
    fleet.says(2, "h1", "apply FILE", "has banned this key")?;
    fleet.says(0, "h1", "export", "has banned are left out")?;

    // The later change wins, so the definition is back.
    fleet.expect(0, "h2", "device set phone --expires 30d")?;
    lab.heal("h2")?;
    fleet.await_export("h1", "the device", |export| export.contains("[device.phone]"))?;
    wait_for("the ban to be named", LIMIT, || {
        fleet.expect(0, "h1", "status").ok().filter(|status| status.contains("has banned its key"))
    })?;
    fleet.says(0, "h1", "device list", "unusable")?;

    fleet.expect(0, "h1", "device rm phone")?;
    fleet.expect(0, "h1", ADD_PHONE).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn success_means_active_on_every_host_that_answers() -> Result<()> {
    if !can_use("active", &[("command -v faketime", "faketime")]) {
        return Ok(());
    }
    let fleet = Fleet::start("active", 4)?;
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    for host in ["h3", "h4"] {
        fleet.0.join(host, "h1")?;
    }
    fleet.await_members("h2", 3)?;

    // Nothing here waits between a change and the look at another host.
    for port in 7001..7004 {
        fleet.save("h1", &format!("{}[network.n{port}]\n[service_definition.s{port}]\nports = 80", policy(port)))?;
        fleet.expect(0, "h1", "apply FILE")?;
        fleet.says(0, "h2", "policy show", &format!("tcp/{port}"))?;
        fleet.expect(0, "h2", &format!("service show s{port}"))?;
        fleet.expect(0, "h2", &format!("network show n{port}"))?;
    }

    lab.stop_daemon("h4")?;
    lab.start_daemon_under("h4", &with_clock("+20m"))?;
    wait_for("h4 to answer", LIMIT, || lab.ctl_ok("h1", &["ping", "h4", "-c", "1"]).ok())?;
    fleet.save("h1", &policy(1))?;
    fleet.says(1, "h1", "apply FILE --confirm 2m", "the clock of h4")?;
    lab.stop_daemon("h4")?;

    // Only an issuer can put a grant into a certificate. A host that has just died does not count.
    lab.kill_daemon("h1")?;
    fleet.says(0, "h2", "network add late", "could not reach")?;
    fleet.save("h2", "[[grant]]\nprefix = '192.168.7.0/24'\nmember = 'h3'")?;
    fleet.says(10, "h2", "--quiet apply FILE", "as soon as an issuer signs")?;
    lab.start_daemon("h1")?;
    lab.start_daemon("h4").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn closing_works_on_a_full_disk_and_is_saved_once_there_is_room() -> Result<()> {
    if !can_make_namespaces("closing") {
        return Ok(());
    }
    let fleet = Fleet(Certified::standby(&lab_name("closing"), Binaries::for_tests()?, 2)?);
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_error("an authority revoked this host");
    lab.stop_daemon("h1")?;
    let disk = Disk::mount(&lab.host("h1")?.path("/var/lib/overlay"))?;
    lab.start_daemon("h1")?;
    fleet.0.init("h1")?;
    fleet.0.join("h2", "h1")?;
    lab.add_container("h1", "c1")?;

    let instance = format!("instance add web {}:80 --id one", fleet.0.address("h1c1")?);
    let forward = format!("nat add 8080 {}:80", fleet.0.address("h1c1")?);
    let opening = [
        "proxy add edge --hosts h1",
        "service add web --port 80",
        "site add open.test --to web",
        "site add gone.test --to web",
        "site add tried.test --to web --confirm 1h",
        "route add 192.168.7.0/24",
        &forward,
        &instance,
        ADD_PHONE,
    ];
    for line in opening {
        fleet.expect(0, "h1", line)?;
    }
    fleet.says(0, "h1", "export", "left out: the forward")?;

    let closing = [
        "changes rollback",
        "site set open.test --set private=true",
        "site rm gone.test",
        "device rm phone",
        "route rm 192.168.7.0/24",
        "nat rm 8080",
        "instance drain one",
        "instance rm one",
        "node rm h2",
    ];
    for line in closing {
        disk.fill()?;
        fleet.says(0, "h1", &format!("--refuse-opening {line}"), "could not save")?;
    }
    disk.fill()?;
    let endpoint = lab.view("h1c1")?.namespace().to_owned();
    fleet.expect(0, "h1", &format!("endpoint rm {endpoint}"))?;
    ensure!(!fleet.expect(0, "h1", "endpoint list")?.contains(&endpoint), "it is still listed");
    fleet.says(1, "h1", "site add new.test --to web", "No space left")?;

    lab.stop_daemon("h2")?;
    disk.free()?;
    let file = |name: &str| std::fs::read(lab.host("h1").ok()?.path(&format!("/var/lib/overlay/{name}"))).ok();
    let lacks =
        |name: &str, word: &str| file(name).is_some_and(|bytes| !String::from_utf8_lossy(&bytes).contains(word));
    wait_for("all to be saved", LIMIT, || {
        let is_clear = !fleet.expect(0, "h1", "status").ok()?.contains("STATE_NOT_SAVED");
        (is_clear && lacks("cli-layer.toml", "192.168.7.0") && lacks("ports.json", "8080")).then_some(())
    })?;

    lab.kill_daemon("h1")?;
    lab.start_daemon("h1")?;
    let export = fleet.expect(0, "h1", "export")?;
    let has_returned =
        ["tried.test", "gone.test", "device.phone", "host.h2", "8080"].iter().any(|it| export.contains(it));
    ensure!(export.contains("private = true") && !has_returned, "{export}");
    fleet.expect(4, "h1", "instance rm one")?;
    fleet.expect(0, "h1", "site rm open.test")?;
    fleet.expect(0, "h1", "proxy rm edge").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn advice_quotes_an_id_and_warnings_name_what_the_eye_misses() -> Result<()> {
    if !can_make_namespaces("advice") {
        return Ok(());
    }
    let fleet = Fleet::start("advice", 2)?;
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    let namespace = lab.add_namespace("db")?;
    fleet.expect(0, "h1", &format!("endpoint add db --netns {} --label role=db", namespace.namespace()))?;

    fleet.save("h1", "deny tcp from any to role=DB\n")?;
    fleet.says(0, "h1", "policy check FILE", "it misses `role=db`")?;
    fleet.save("h1", "[network.a]\ninternal =\u{a0}true\n")?;
    fleet.says(2, "h1", "diff FILE", "U+00A0")?;

    fleet.expect(0, "h1", "instance add g db:80 --id=$(id);`id`")?;
    fleet.expect(0, "h1", "endpoint rm db")?;
    wait_for("the advice", LIMIT, || {
        fleet.expect(0, "h1", "status").ok().filter(|status| status.contains("instance rm '$(id);`id`'"))
    })?;
    fleet.expect(0, "h1", "instance rm $(id);`id`").map(drop)
}
