//! The model at the top of the policy's reference, tested with real packets.
//!
//! Each kind of sender calls each address of each kind of target, under seeded policies. The [`oracle`] says what must happen, and
//! the packet, `trace`, `policy test` and `exposure` must all agree with it.

mod calls;
mod oracle;
mod tools;
mod underlay;
mod world;

use anyhow::{Result, ensure};
use overlay_netns_harness::{Binaries, older};
use overlay_tests::Laptop;

use self::oracle::{Address, Call, Family, GUEST, Host, Machine, Policy, Protocol};
use self::world::World;

/// One call in so many is also put to `trace` and `policy test` in the gate.
const GATE_SAMPLE: usize = 5;

fn world(subject: &str, encapsulation: &'static str) -> Result<Option<World>> {
    if !Laptop::can_use(subject) {
        return Ok(None);
    }
    let world = World::start(subject, [Binaries::for_tests()?, Binaries::for_tests()?], encapsulation)?;
    world.wait_for_proofs()?;
    Ok(Some(world))
}

/// The calls in which the overlay has a part, each with whether it must arrive.
fn expected(world: &World, policy: &Policy) -> Vec<(Call, bool)> {
    let all = oracle::calls(world.families());
    all.into_iter().filter_map(|call| Some((call, policy.passes(&call, world.is_authenticated())?))).collect()
}

/// Applies each policy, and compares. The tools are asked about every `step`th call.
fn check(world: &World, policies: impl IntoIterator<Item = Policy>, step: usize) -> Result<()> {
    let _logs = world.lab().logs_on_failure();

    let mut report = String::new();
    for (round, policy) in policies.into_iter().enumerate() {
        world.apply(&policy)?;
        let expected = expected(world, &policy);
        ensure!(expected.iter().any(|(_, passes)| *passes) && expected.iter().any(|(_, passes)| !passes));

        let mut faults = calls::disagreements(world, &expected)?;
        for (call, passes) in expected.iter().skip(round % step).step_by(step) {
            faults.extend(tools::of_trace(world, call, *passes)?);
            faults.extend(tools::of_policy_test(world, call, *passes)?);
        }
        faults.extend(tools::of_exposure(world, &expected)?);

        if !faults.is_empty() {
            report += &format!("\n{} calls under\n{}{}\n", expected.len(), world.text(&policy), faults.join("\n"));
        }
    }
    // A seeded rule may never apply, which is a problem in `status`.
    world.apply(&Policy::defaults()[0])?;
    ensure!(report.is_empty(), "disagreements with the oracle:{report}");
    Ok(())
}

fn all_policies(seeds: std::ops::Range<u64>) -> impl Iterator<Item = Policy> {
    Policy::defaults().into_iter().chain([Policy::of_known_faults()]).chain(seeds.map(Policy::seeded))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sample_agrees_with_the_oracle() -> Result<()> {
    let Some(world) = world("model", "wireguard")? else { return Ok(()) };
    check(&world, all_policies(0..2), GATE_SAMPLE)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn whole_agrees_over_wireguard() -> Result<()> {
    let Some(world) = world("modelw", "wireguard")? else { return Ok(()) };
    check(&world, all_policies(0..9), 1)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn whole_agrees_over_gre() -> Result<()> {
    let Some(world) = world("modelg", "gre")? else { return Ok(()) };
    check(&world, all_policies(9..15), 1)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn whole_agrees_over_ipip() -> Result<()> {
    let Some(world) = world("modeli", "ipip")? else { return Ok(()) };
    check(&world, all_policies(15..21), 1)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn last_release_has_the_faults_that_the_oracle_looks_for() -> Result<()> {
    if !Laptop::can_use("modelo") {
        return Ok(());
    }
    let old = older::build(older::LAST_RELEASE)?;
    let world = World::start("modelo", [old.clone(), old], "wireguard")?;
    let _logs = world.lab().logs_on_failure();

    let [members, _, deny] = Policy::defaults();
    let h1 = Address::Of(Machine::Host(Host::H1));
    for (policy, leaks) in [
        (deny, vec![(Machine::Outsider, Address::Underlay(Host::H1), 8080), (Machine::Network, h1, 22)]),
        (Policy::of_known_faults(), vec![(GUEST, Address::Underlay(Host::H1), 8080)]),
        (
            members,
            vec![
                (Machine::Network, Address::Of(oracle::DB), 22),
                (GUEST, Address::Underlay(Host::H1), 22),
                (GUEST, Address::InNetwork, 22),
            ],
        ),
    ] {
        world.apply(&policy)?;
        for (from, to, port) in leaks {
            let call = Call { from, to, port, protocol: Protocol::Tcp, family: Family::V4 };
            ensure!(policy.passes(&call, true) == Some(false), "the oracle lets {call:?} pass");
            let closed = calls::disagreements(&world, &[(call, true)])?;
            ensure!(closed.is_empty(), "{closed:?}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn last_release_beside_this_one_answers_all_that_should_pass() -> Result<()> {
    if !Laptop::can_use("modelm") {
        return Ok(());
    }
    let world = World::start("modelm", [Binaries::for_tests()?, older::build(older::LAST_RELEASE)?], "wireguard")?;
    let _logs = world.lab().logs_on_failure();

    let mut calls = expected(&world, &Policy::defaults()[0]);
    // The upgraded host already keeps its network out.
    calls.retain(|(call, passes)| *passes || call.from == Machine::Network);
    let faults = calls::disagreements(&world, &calls)?;
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
