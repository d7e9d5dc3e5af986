//! A virtual machine with Debian's own kernel, cgroup v2 and AppArmor joins a cluster from the release's package.
//!
//! The processor is emulated, so the times say nothing about the product.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::qemu::{DebianImage, GUEST_V4, Guest};
use overlay_netns_harness::{Lab, run_in, wait_for};
use overlay_packaging::platform::Architecture;
use serde_json::Value;

use super::Figures;
use super::hosts::{self, IMPORT_IMAGE, INSTALL_CERTIFICATE, SITE};
use crate::dist::{deb, release};

const LIMIT: Duration = Duration::from_secs(180);
/// How often a command is repeated after the daemon's answer came too late.
const MAX_REPEATS: usize = 3;
/// The size of the file that crosses the overlay.
const FILE_MIB: u32 = 8;
const CONFIG: &str = "/etc/overlay/overlayd.toml";

/// The guest, and the host h1 of this machine's architecture.
struct Pair<'a> {
    guest: Guest,
    h1: Machine,
    lab: &'a Lab,
    /// The directory with the site's certificate.
    directory: &'a Path,
    architecture: Architecture,
}

pub(super) fn run(files: &Path, architecture: Architecture, figures: &mut Figures) -> Result<()> {
    let package = files.join(deb::file_name(architecture));
    ensure!(package.exists(), "{} is missing; build the release for this architecture too", package.display());

    let image = DebianImage::prepare(architecture)?;
    let directory = tempfile::tempdir()?;
    hosts::make_certificate(directory.path())?;
    let mut copies = vec![package, files.join(release::image_file(architecture))];
    copies.extend(["site.crt", "site.key"].map(|file| directory.path().join(file)));
    copies.push(std::env::current_exe()?);

    let lab = hosts::create_lab()?;
    let h1 = hosts::boot(&lab, "h1", &files.join(deb::file_name(Architecture::OWN)))?;
    let mut guest = Guest::boot_debian(&lab, "h2", &image, &copies)?;
    let kernel = guest.run("uname -rm")?;
    let mut pair = Pair { guest, h1, lab: &lab, directory: directory.path(), architecture };

    let mut step = |claim: &str, work: &dyn Fn(&mut Pair<'_>) -> Result<()>| {
        let start = Instant::now();
        work(&mut pair).with_context(|| format!("not shown: {claim}\n{}", pair.diagnosis()))?;
        figures.push(Figure::new(claim, start.elapsed().as_secs_f64(), "s", Bound::None));
        anyhow::Ok(())
    };
    step(&format!("Linux {} runs with cgroup v2 and AppArmor", kernel.trim()), &|pair| pair.check_system())?;
    step("the package installs, and `setup` joins the cluster", &|pair| pair.join())?;
    step("Docker starts a confined container on the overlay", &|pair| pair.start_containers())?;
    step("a file crosses WireGuard both ways", &|pair| pair.exchange("", "wireguard"))?;
    step("a file crosses AES both ways", &|pair| pair.exchange("cipher = \"aes-256-gcm\"", "aes-256-gcm"))?;
    step("a file crosses GRE both ways, on the fast path", &|pair| pair.exchange_in_kernel())?;
    step("the guest's proxy serves a site with HTTPS from the other host", &|pair| pair.serve_site())?;
    step("the guest's mesh carries a request", &|pair| pair.call_through_mesh())?;
    step("installing the package again is a take-over", &|pair| pair.reinstall())?;
    step("the image's programs run", &|pair| pair.run_image())?;
    step("all of it is back after a reboot", &|pair| pair.reboot())?;
    // The lab's own program exists only for this machine.
    if !architecture.is_foreign() {
        step("the lab's demo passes, with Docker", &|pair| pair.run_demo())?;
    }
    Ok(())
}

impl Pair<'_> {
    fn check_system(&mut self) -> Result<()> {
        self.guest.run(&format!("test $(uname -m) = {}", self.architecture.name()))?;
        self.guest.run("test $(stat -fc %T /sys/fs/cgroup) = cgroup2fs; aa-enabled")?;
        self.guest.run("systemctl is-active apparmor; systemctl is-active docker").map(drop)
    }

    fn join(&mut self) -> Result<()> {
        self.install()?;
        self.configure("")?;
        self.on_both("systemctl restart overlayd")?;

        self.h1.sh("overlayctl setup --yes --pool 10.42.0.0/16")?;
        let token = self.h1.sh("overlayctl invite")?;
        self.run_patiently(&format!("overlayctl setup --yes --join {}", token.trim()))
    }

    fn install(&mut self) -> Result<String> {
        self.guest.run(&format!("dpkg -i {}", deb::file_name(self.architecture)))
    }

    /// Both hosts serve the same random file, from a container that is named after its host.
    fn start_containers(&mut self) -> Result<()> {
        self.guest.run(IMPORT_IMAGE)?;
        self.on_both("docker network create -d overlayd --ipam-driver overlayd front")?;
        self.on_both(&format!(
            "mkdir /srv/www; hostname >/srv/www/index.html; head -c {FILE_MIB}M /dev/urandom >/srv/www/file; \
             docker create --init --restart always --name web --hostname web-$(hostname) --network front -v /srv/www:/www \
             -l overlay.service.name=shop-$(hostname) -l overlay.service.port=80 busybox httpd -f -h /www"
        ))?;
        self.on_both("docker start web")?;

        let profile = self.guest.run("cat /proc/$(docker inspect -f '{{.State.Pid}}' web)/attr/apparmor/current")?;
        ensure!(profile.trim() == "docker-default (enforce)", "the container runs under {profile}");
        Ok(())
    }

    /// Switches both hosts to a setting, and has each container fetch the other's file by name.
    fn exchange(&mut self, setting: &str, carrier: &str) -> Result<()> {
        self.configure(setting)?;
        self.on_both("overlayctl config reload")?;
        self.until(&format!("overlayctl peer list | grep -w {carrier}"))?;

        let own_sum = "sha256sum </srv/www/file";
        let fetched_sum = |host: &str| format!("docker exec web wget -qO- http://web-{host}/file | sha256sum");
        self.until("docker exec web wget -qO- http://web-h1/")?;
        ensure!(self.guest.run(&fetched_sum("h1"))? == self.h1.sh(own_sum)?, "the guest got other bytes");
        ensure!(self.h1.sh(&fetched_sum("guest"))? == self.guest.run(own_sum)?, "h1 got other bytes");
        Ok(())
    }

    fn exchange_in_kernel(&mut self) -> Result<()> {
        let before = self.fast_path_packets()?;
        self.exchange("encapsulation = \"gre\"", "gre")?;
        ensure!(self.fast_path_packets()? > before, "the kernel has carried no packet");
        Ok(())
    }

    fn fast_path_packets(&mut self) -> Result<u64> {
        self.until("overlayctl --json status >status.json || grep -q fast_path status.json")?;
        let status: Value = serde_json::from_str(&self.guest.run("cat status.json")?)?;
        status["fast_path"]["packets"].as_u64().context("`status` says nothing of the fast path")
    }

    fn serve_site(&mut self) -> Result<()> {
        self.exchange("", "wireguard")?;
        self.guest.run(INSTALL_CERTIFICATE)?;
        self.h1.sh(&format!("overlayctl proxy add edge --hosts guest; overlayctl site add {SITE} --to shop-h1"))?;
        self.visit_site()
    }

    fn visit_site(&mut self) -> Result<()> {
        let visitor = self.lab.view("h3")?;
        let options = hosts::visit_options(self.directory, GUEST_V4).join(" ");
        let curl =
            |words: &str| run_in(&visitor, &["sh", "-c", &format!("curl -sSf -m 60 --noproxy '*' {options} {words}")]);
        wait_for("the site", LIMIT, || curl(&format!("https://{SITE}/")).ok().filter(|page| page == "h1\n"))?;

        let expected = self.h1.sh("sha256sum </srv/www/file")?;
        for version in ["--http1.1", "--http2"] {
            let fetched = curl(&format!("{version} https://{SITE}/file | sha256sum"))?;
            ensure!(fetched == expected, "the visitor got other bytes with {version}");
        }
        Ok(())
    }

    /// The header shows that the request has passed the mesh's proxy.
    fn call_through_mesh(&mut self) -> Result<()> {
        self.h1.sh("overlayctl service set shop-h1 --http --set response_headers.set.x-mesh=yes")?;
        self.until("docker exec web wget -S -O- http://shop-h1.svc.overlay.internal/ 2>&1 | grep -i 'x-mesh: yes'")
    }

    fn reinstall(&mut self) -> Result<()> {
        let printed = self.install()?;
        ensure!(printed.contains("has taken over"), "{printed}");
        self.visit_site()?;
        self.check_health()
    }

    fn run_image(&mut self) -> Result<()> {
        self.guest.run(&format!("docker load -i {}", release::image_file(self.architecture)))?;
        let start =
            format!("docker run --rm --network none --cap-add NET_ADMIN {}", overlay_packaging::image::OVERLAYD_IMAGE);
        for command in ["overlayd --version", "overlay-kubernetes --version", "nft list ruleset", "ip link"] {
            self.guest.run(&format!("{start} {command}"))?;
        }
        Ok(())
    }

    fn reboot(&mut self) -> Result<()> {
        self.guest.reboot()?;
        self.exchange("", "wireguard")?;
        self.visit_site()?;
        self.call_through_mesh()?;
        self.check_health()
    }

    fn run_demo(&mut self) -> Result<()> {
        let printed = self.guest.run("cp overlay-lab /usr/bin; OVERLAY_BIN_DIR=/usr/bin overlay-lab demo")?;
        println!("{printed}");
        ensure!(printed.contains("A docker container on h2 reached one on h1"), "Docker was left out");
        Ok(())
    }

    /// `status` is healthy, and since the boot neither overlayd has logged an error nor AppArmor a refusal.
    fn check_health(&mut self) -> Result<()> {
        self.until("overlayctl status --check")?;

        let errors = self.guest.run("journalctl -b -q -o cat -p err SYSLOG_IDENTIFIER=overlayd")?;
        ensure!(errors.is_empty(), "overlayd has logged errors:\n{errors}");
        let refusals = self.guest.run("journalctl -b -q -o cat | grep 'apparmor=\"DENIED\"' || true")?;
        ensure!(refusals.is_empty(), "AppArmor has refused something:\n{refusals}");
        Ok(())
    }

    /// Writes both hosts' configuration, with one more line in `[overlay]`.
    fn configure(&mut self, setting: &str) -> Result<()> {
        let lines = ["[overlay]", "trusted_underlay = [\"192.0.2.0/24\"]", setting];
        fs::write(self.h1.path(CONFIG), lines.join("\n"))?;
        self.guest.run(&format!("printf '%s\\n' '{}' >{CONFIG}", lines.join("' '"))).map(drop)
    }

    fn on_both(&mut self, script: &str) -> Result<()> {
        self.h1.sh(script)?;
        self.run_patiently(script)
    }

    /// Runs a script in the guest, and again after a timeout. An emulated `nft` alone can take longer than a request may.
    fn run_patiently(&mut self, script: &str) -> Result<()> {
        for _ in 0..MAX_REPEATS {
            match self.guest.run(script) {
                Err(error) if format!("{error:#}").contains("no answer within") => println!("repeating: {error:#}"),
                outcome => return outcome.map(drop),
            }
        }
        self.guest.run(script).map(drop)
    }

    /// Repeats a script in the guest until it succeeds.
    fn until(&mut self, script: &str) -> Result<()> {
        if wait_for(script, LIMIT, || self.guest.run(script).ok()).is_err() {
            self.guest.run(script)?;
        }
        Ok(())
    }

    fn diagnosis(&mut self) -> String {
        let script = "overlayctl status || true; systemctl --failed; journalctl -b -q -n 40 | cut -c -250";
        self.guest.run(script).unwrap_or_else(|error| format!("{error:#}"))
    }
}
