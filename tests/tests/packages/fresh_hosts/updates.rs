//! The signed repositories and `install.sh`, with real apt and dnf. `updates.sh` has the steps.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, packages, run, run_files, workspace};
use overlay_tests::{can_make_namespaces, lab_name};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn each_kind_of_package_is_installed_and_updated_unless_it_was_tampered_with() -> Result<()> {
    if !can_make_namespaces("updates") {
        return Ok(());
    }
    if !packages::exists("createrepo_c") || !packages::exists("gpg") {
        packages::install(&["createrepo-c", "gnupg"])?;
    }
    let script = workspace().join("tests/tests/packages/fresh_hosts/updates.sh");
    let directory = tempfile::tempdir()?;
    copy(&run_files::packages()?, &directory.path().join("new"))?;
    let make = workspace().join("dist/repository/make");
    run(Command::new("sh").arg("-eu").arg(&script).arg("publish").arg(make).current_dir(directory.path()))?;

    let lab = Lab::create(&lab_name("updates"), Topology::Routed, &HostSpec::numbered(1), Binaries::for_tests()?)?;
    for steps in ["with_apt", "with_dnf", "with_tarball"] {
        let machine = Machine::boot_varied(&lab, "h1")?;
        copy(&directory.path().join("sites"), &machine.path("/srv/sites"))?;
        fs::copy(&script, machine.path("/root/updates.sh"))?;
        machine.sh(&format!("sh -eu /root/updates.sh {steps}"))?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("-rT").arg(from).arg(to)).map(drop)
}
