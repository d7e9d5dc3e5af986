//! The rows: what each one sets up, what it compares, and its targets.
//!
//! The numbers of turns keep the full form below seven minutes on two cores.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::statistics::median;
use overlay_netns_harness::figure::Bound::{self, AtLeast, AtMost};
use overlay_netns_harness::{Binaries, Cluster, wait_for};
use std::cell::Cell;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::carried::{self, Carried};
use super::connections::{self, Reached};
use super::report::{Form, Line, Row};
use super::restart;
use super::sides::{Quantity, Side, take_turns};
use crate::contenders::{Contender, NO_FAST_PATH, Rig};
use crate::rate;
use crate::report::WIREGUARD_GO_LEAD;
use crate::stream::{Ends, IPERF_PORT, Load};

/// Seconds of a stream that count, after one that does not.
const SECONDS: u32 = 1;
/// How long one side is asked for answers in a turn.
const ASKING: Duration = Duration::from_millis(300);
/// Room for the short connections: one source may hold an eighth of the table, and a closed connection stays in it for 10 s.
const LIMITS: &str = "[limits]\nconntrack_entries = 1048576\n";

/// Sets rows up and measures them.
pub(super) struct Bench {
    binaries: Binaries,
    form: Form,
    rounds: u32,
    /// Rigs made so far; each needs a name of its own.
    rigs: Cell<usize>,
}

impl Bench {
    pub(super) fn new(binaries: Binaries, form: Form, rounds: u32) -> Self {
        Self { binaries, form, rounds, rigs: Cell::new(0) }
    }

    pub(super) fn measure(&self, row: Row) -> Result<Vec<Line>> {
        match row {
            Row::Stream => self.against_vxlan(8, &throughput(Load::One, AtLeast(0.95)), one_stream),
            Row::FourStreams => self.against_vxlan(8, &throughput(Load::Four, AtLeast(0.95)), four_streams),
            Row::Answer => self.against_vxlan(10, &single("answer idle", "us", AtMost(1.1)), answer),
            Row::Datagrams => self.against_vxlan(4, &single("small datagrams", "a second", AtLeast(0.9)), datagrams),
            Row::OneHost => self.one_host(),
            Row::Service => self.service(),
            Row::Connections => self.connections(),
            Row::Wireguard => self.wireguard(),
            Row::Restart => self.restart(),
        }
    }

    fn against_vxlan(&self, turns: u32, quantity: &Quantity<f64>, work: fn(&Rig) -> Result<f64>) -> Result<Vec<Line>> {
        let (ipip, gre) = (self.fast(&cluster("ipip"), "h2")?, self.fast(&cluster("gre"), "h2")?);
        let vxlan = self.other(Contender::Vxlan)?;
        // In the middle, VXLAN is the neighbour of both.
        let mut sides = [
            Side::new("ipip", &ipip, work).in_kernel(),
            Side::new("kernel vxlan", &vxlan, work),
            Side::new("gre", &gre, work).in_kernel(),
        ];
        take_turns(&mut sides, self.turns(turns))?;
        let [ipip, vxlan, gre] = &sides;
        let ratios = [ipip, gre].map(|side| side.against(vxlan, quantity));
        Ok(ratios.into_iter().chain(sides.iter().filter_map(|side| side.share(quantity.name))).collect())
    }

    fn one_host(&self) -> Result<Vec<Line>> {
        let (fast, slow) = (self.fast(&cluster("wireguard"), "h1")?, self.slow(cluster("wireguard"), "h1")?);
        let sides =
            [Side::new("one host", &fast, one_stream).in_kernel(), Side::new("no fast path", &slow, one_stream)];
        self.compare_streams(sides, 4, AtLeast(2.5))
    }

    fn service(&self) -> Result<Vec<Line>> {
        let rig = self.fast(&cluster("ipip"), "h2")?;
        let address = add_service(&rig)?;
        let through = |rig: &Rig| Ok(Ends::between(&rig.from, &rig.to).through(address).iperf(Load::One, SECONDS)?.0);
        let sides = [Side::new("service address", &rig, through), Side::new("direct", &rig, one_stream)];
        self.compare_streams(sides.map(Side::in_kernel), 8, AtLeast(0.95))
    }

    fn wireguard(&self) -> Result<Vec<Line>> {
        let (ours, theirs) = (self.other(Contender::Ours("wireguard"))?, self.other(Contender::WireguardGo)?);
        let sides = [Side::new("wireguard", &ours, one_stream), Side::new("wireguard-go", &theirs, one_stream)];
        self.compare_streams(sides, 6, AtLeast(WIREGUARD_GO_LEAD))
    }

    fn compare_streams(&self, mut sides: [Side<'_, f64>; 2], turns: u32, target: Bound) -> Result<Vec<Line>> {
        take_turns(&mut sides, self.turns(turns))?;
        let quantity = throughput(Load::One, target);
        let mut lines = vec![sides[0].against(&sides[1], &quantity)];
        lines.extend(sides.iter().filter_map(|side| side.share(quantity.name)));
        Ok(lines)
    }

    fn connections(&self) -> Result<Vec<Line>> {
        let mut roomy = cluster("ipip");
        roomy.extra.extend(["h1", "h2"].map(|host| (host.to_owned(), LIMITS.to_owned())));
        let (fast, slow) = (self.fast(&roomy, "h2")?, self.slow(roomy, "h2")?);
        // The programs look at packets only while the kernel has a flow, as it has on any host that is in use.
        let in_use = |rig: &Rig, questions| {
            let _open = connections::lasting(rig).context("a lasting connection")?;
            wait_for("the lasting connection to be in the kernel", Duration::from_secs(5), || {
                ["h1", "h2"]
                    .iter()
                    .all(|host| carried::count(&rig.lab, host, "flows").is_ok_and(|n| n > 0))
                    .then_some(())
            })?;
            connections::offer(rig, questions)
        };
        let mut lines = Vec::new();
        // Two equal sides differ by some percent, so "no slower" allows for five. With ten questions a connection is offered to the
        // kernel just before it ends, which is the worst case.
        for (questions, turns, names, targets) in [
            (1, 8, ["short connections", "their processor time"], [AtLeast(0.95), AtMost(1.05)]),
            (10, 16, ["connections of 10 questions", "processor time of those"], [AtLeast(0.97), Bound::None]),
        ] {
            let mut sides = [
                Side::new("fast path", &fast, move |rig| in_use(rig, questions)),
                Side::new("no fast path", &slow, move |rig| connections::offer(rig, questions)),
            ];
            take_turns(&mut sides, self.turns(turns))?;
            let quantities: [Quantity<Reached>; 2] = [
                Quantity { name: names[0], unit: "a second", value: |it| it.per_s, target: targets[0] },
                Quantity { name: names[1], unit: "us each", value: |it| it.cpu_us, target: targets[1] },
            ];
            lines.extend(quantities.iter().map(|quantity| sides[0].against(&sides[1], quantity)));
        }
        Ok(lines)
    }

    fn restart(&self) -> Result<Vec<Line>> {
        let mut lines = Vec::new();
        for kind in ["ipip", "gre"] {
            let rig = self.fast(&cluster(kind), "h2")?;
            for (host, role) in [("h1", "sender"), ("h2", "receiver")] {
                let case = format!("{kind}, {role}'s daemon killed");
                lines.extend(restart::measure(&rig, host, &case, self.turns(5)).with_context(|| case.clone())?);
            }
        }
        Ok(lines)
    }

    /// The turns of a row that has `usual` ones in the default three rounds.
    fn turns(&self, usual: u32) -> u32 {
        match self.form {
            Form::Quick => 1,
            Form::Full => (usual * self.rounds).div_ceil(3),
        }
    }

    /// Our daemons with the fast path; an error if they have none.
    fn fast(&self, cluster: &Cluster, far_host: &str) -> Result<Rig> {
        let rig = self.ours(cluster, far_host)?;
        for host in rig.lab.hosts() {
            let status = carried::status(&rig.lab, host.name())?;
            ensure!(status["enabled"] == true, "{} has no fast path: {status}", host.name());
        }
        // The kernel can carry a container's packets only a moment after it was attached. If it never does, the row's share shows that.
        let _ = wait_for("the kernel to carry a flow", Duration::from_secs(5), || {
            let mut carried = Carried::default();
            carried.add(&rig, || rate::round_trips(rig.near(), rig.far(), Duration::from_millis(50))).ok()?;
            (carried.share() > 0.5).then_some(())
        });
        Ok(rig)
    }

    /// Our daemons without the fast path.
    fn slow(&self, mut cluster: Cluster, far_host: &str) -> Result<Rig> {
        cluster.overlay.push_str(NO_FAST_PATH);
        self.ours(&cluster, far_host)
    }

    fn ours(&self, cluster: &Cluster, far_host: &str) -> Result<Rig> {
        let rig = Rig::configured(cluster, far_host, &format!("f{}", self.next_number()), &self.binaries)?;
        rig.wait_for_ping()?;
        Ok(rig)
    }

    /// A contender as the main bench sets it up.
    fn other(&self, contender: Contender) -> Result<Rig> {
        crate::set_up(contender, self.next_number(), &self.binaries).context(contender.name())
    }

    fn next_number(&self) -> usize {
        self.rigs.replace(self.rigs.get() + 1)
    }
}

fn cluster(encapsulation: &str) -> Cluster {
    Cluster::new(2, encapsulation)
}

/// The quantity of a turn that gives only one.
fn single(name: &'static str, unit: &'static str, target: Bound) -> Quantity<f64> {
    Quantity { name, unit, value: |value| *value, target }
}

fn throughput(load: Load, target: Bound) -> Quantity<f64> {
    single(load.name(), "Mbit/s", target)
}

fn one_stream(rig: &Rig) -> Result<f64> {
    Ok(rig.stream(Load::One, SECONDS)?.0)
}

fn four_streams(rig: &Rig) -> Result<f64> {
    Ok(rig.stream(Load::Four, SECONDS)?.0)
}

fn answer(rig: &Rig) -> Result<f64> {
    Ok(median(&rate::round_trips(rig.near(), rig.far(), ASKING)?))
}

fn datagrams(rig: &Rig) -> Result<f64> {
    rate::delivered(rig.near(), rig.far())
}

/// Makes the second container the instance of a service, and returns the service's address once h1 can use it.
fn add_service(rig: &Rig) -> Result<Ipv4Addr> {
    rig.lab.ctl_ok("h1", &["service", "add", "load", "-p", &IPERF_PORT.to_string()])?;
    rig.lab.ctl_ok("h2", &["instance", "add", "load", &format!("{}:{IPERF_PORT}", rig.to.v4)])?;
    let (address, _) = wait_for("h1 to know the instance", Duration::from_secs(20), || {
        let service = rig.lab.ctl_json("h1", &["service", "show", "load"]).ok()?;
        let address = service["vips"].as_array()?.iter().find_map(|address| address.as_str()?.parse().ok())?;
        (service["instances"][0]["reachable"] == true).then_some(address)
    })?;
    Ok(address)
}
