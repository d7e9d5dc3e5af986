//! The tests that a run consists of: all, those of an area, those named, or those that a change can affect.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::workspace;
use std::collections::BTreeSet;

use super::programs::{Kind, Program, SYSTEM};
use crate::checks::sources::git;
use crate::checks::{Crate, TESTING};

/// The tests closest to each part of the tree, besides unit tests. The longest path that a file starts with counts.
const CLOSEST: &[(&str, &str)] = &[
    (".ci/", ""),
    (".github/", ""),
    ("CONTRIBUTING.md", "tests/guides"),
    ("README.md", "tests/guides"),
    ("cli/", "tests/startup tests/trace"),
    ("cli/src/command/flow", "tests/flow_watch"),
    ("cli/src/command/node/", "tests/fresh_hosts"),
    ("cli/src/command/report", "tests/selftest"),
    ("cli/src/command/selftest/", "tests/selftest"),
    ("cli/src/command/setup", "tests/setup tests/setup_booted"),
    ("libs/commit/", "tests/startup"),
    ("config/", "tests/startup"),
    ("libs/control/", "tests/startup tests/upgrade"),
    ("daemon/", "tests/startup tests/connectivity"),
    ("daemon/src/state/cluster_policy", "tests/cluster_policy"),
    ("daemon/src/driver/endpoints", "tests/endpoints"),
    ("daemon/src/driver/membership", "tests/membership"),
    ("daemon/src/driver/path_", "tests/mtu"),
    ("daemon/src/driver/traces", "tests/trace"),
    ("daemon/src/discovery/", "tests/names tests/services tests/discovery"),
    ("daemon/src/edge/", "tests/edge"),
    ("daemon/src/flow_watch/", "tests/flow_watch tests/page tests/shadow_policy"),
    ("daemon/src/state/fast_path", "tests/fast_path"),
    ("daemon/src/health/", "tests/doctor tests/metrics"),
    ("daemon/src/http_api/", "tests/page tests/discovery"),
    ("daemon/src/kubernetes/", "tests/kubernetes"),
    ("daemon/src/membership/", "tests/join tests/membership tests/authority"),
    ("daemon/src/mesh", "tests/mesh"),
    ("daemon/src/storage/", "tests/crash tests/upgrade"),
    ("daemon/src/sites", "tests/sites"),
    ("daemon/src/coordinator", "tests/sites tests/mesh"),
    ("daemon/src/start/", "tests/startup tests/take_over"),
    ("daemon/src/streams/", "tests/reach"),
    ("daemon/src/take_over/", "tests/take_over"),
    ("daemon/src/uapi/", "tests/uapi"),
    ("libs/dataplane/", "tests/policy tests/hostile tests/connectivity tests/policy_model"),
    ("libs/dataplane/src/service/", "tests/services tests/mesh"),
    ("libs/definitions/", "tests/sim tests/cluster_file tests/definitions"),
    ("libs/director/", "tests/sim tests/connectivity tests/labels tests/networks"),
    ("libs/director/src/coordinator", "tests/sim tests/sites tests/mesh"),
    ("libs/director/src/edge/", "tests/sim tests/edge"),
    ("libs/director/src/pod_policy/", "tests/sim tests/kubernetes"),
    ("libs/director/src/kubernetes/", "tests/sim tests/kubernetes"),
    ("libs/director/src/mesh/", "tests/mesh"),
    ("libs/director/src/policy", "tests/sim tests/cluster_policy"),
    ("libs/director/src/services/", "tests/sim tests/services"),
    ("libs/director/src/sites/", "tests/sim tests/sites tests/ways"),
    ("libs/director/src/zone", "tests/sim tests/names"),
    ("dist/", "lab::dist"),
    ("dist/openrc/", "tests/fresh_hosts"),
    ("dist/repository/", "tests/fresh_hosts"),
    ("dist/kubernetes/", "tests/chart tests/kubernetes tests/metrics"),
    (
        "docs/",
        "tests/guides config/files::manual control/lib::manual daemon/lib::manual forwarder/lib::manual http-routes/lib::manual",
    ),
    ("docs/results/", "bench::on_record"),
    ("examples/", "config/files::examples tests/guides"),
    ("examples/kubernetes/", "tests/guides tests/kubernetes"),
    ("libs/formats/", "tests/coexistence tests/policy_model"),
    ("libs/forwarder/", "tests/connectivity tests/encapsulator tests/workers"),
    ("libs/forwarder/src/aes/", "tests/aes"),
    ("libs/forwarder/src/device/", "tests/offloads"),
    ("libs/forwarder/src/ebpf/", "tests/fast_path"),
    ("libs/forwarder/src/fast_path/", "tests/fast_path"),
    ("libs/forwarder/src/wireguard", "tests/interop_wireguard"),
    ("tools/fuzz/", ""),
    ("kubernetes/", "tests/kubernetes"),
    ("tools/lab/", "lab"),
    ("tools/bench/", "bench"),
    ("tools/lab/src/checks", "lab::checks"),
    ("tools/lab/src/demo", "lab::demo tests/guides::lab"),
    ("tools/lab/src/dist", "lab::dist"),
    ("tools/lab/src/rights", "tests/lab_commands"),
    ("tools/lab/src/suite", "lab::suite"),
    ("libs/monitoring/", "tests/kubernetes"),
    ("libs/netlink/", "tests/cni tests/ports tests/fast_path"),
    ("netns-harness/", "tests/harness"),
    ("netns-harness/src/kubernetes/", "tests/kubernetes"),
    ("tools/packaging/", "tests/image tests/harness"),
    ("plugins/", "tests/cni"),
    ("plugins/src/docker", "tests/docker tests/server"),
    ("plugins/src/podman/", "tests/podman"),
    ("libs/plumbing/", "tests/endpoints tests/networks"),
    ("libs/plumbing/src/tables/edge", "tests/edge"),
    ("libs/plumbing/src/firewall", "tests/coexistence"),
    ("libs/plumbing/src/tables/host_policy", "tests/host_policy"),
    ("libs/plumbing/src/ports", "tests/ports"),
    ("proxy/", "tests/sites tests/mesh"),
    ("libs/resolver/", "tests/gossip"),
    ("libs/http-routes/", "tests/sites tests/mesh"),
    ("routing/", "tests/gossip tests/join tests/reach tests/sim"),
    ("libs/services/", "tests/names tests/services"),
    ("libs/services/src/consul/", "tests/discovery"),
    ("libs/services/src/edge", "tests/edge"),
    ("libs/services/src/eureka", "tests/discovery"),
    ("tests/", "tests/harness tests/connectivity"),
    ("tests/sizes.txt", "lab::suite"),
    ("tests/fixtures/", "tests/upgrade"),
    ("tests/src/containers/", "tests/containers_figures"),
    ("tests/add-ons/", "tests/kubernetes"),
    ("tests/src/kubernetes/", "tests/kubernetes"),
    ("tests/src/membership/", "tests/membership_figures"),
    ("tests/src/reach/", "tests/reach"),
    ("tests/src/restart/", "tests/take_over"),
    ("tests/src/services/", "tests/services_figures"),
    ("tests/src/sites/", "tests/sites"),
    ("tests/src/sim/", "tests/sim"),
    ("tests/upstream-gateway/", "tests/kubernetes"),
    ("wire/", "tests/connectivity tests/bit_exact tests/upgrade"),
];

/// Some or all tests of one program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) program: Program,
    /// Parts of the names of the tests. Without any, all are chosen.
    pub(super) filters: Vec<String>,
}

pub(super) fn everything(programs: &[Program]) -> Vec<Choice> {
    programs.iter().map(|program| Choice { program: program.clone(), filters: Vec::new() }).collect()
}

/// The names of the programs of an area.
pub(super) fn area(programs: &[Program], area: &str) -> Result<Vec<String>> {
    let names: Vec<String> =
        programs.iter().filter(|program| program.area() == Some(area)).map(Program::name).collect();
    if names.is_empty() {
        let areas: BTreeSet<&str> = programs.iter().filter_map(Program::area).collect();
        bail!("there is no area `{area}`\nnext: choose one of {}", Vec::from_iter(areas).join(", "));
    }
    Ok(names)
}

/// The tests that these names stand for. A name is a system test, a crate or `CRATE/PROGRAM`, optionally followed by `::FILTER`.
/// A filter alone applies to all programs.
pub(super) fn named(programs: &[Program], names: &[String]) -> Result<Vec<Choice>> {
    let mut chosen: Vec<Choice> = Vec::new();
    for name in names {
        let (place, filter) = name.split_once("::").map_or((name.as_str(), None), |(place, rest)| (place, Some(rest)));
        let is_meant = |one: &&Program| match place.strip_suffix('/') {
            Some(krate) => one.krate() == krate,
            None => ["", one.krate(), &one.name()].contains(&place) || one.name() == format!("{SYSTEM}/{place}"),
        };
        if !programs.iter().any(|one| is_meant(&one)) {
            bail!(
                "no test program or crate is called `{place}`\nnext: `cargo lab test --all --list` shows their names"
            );
        }
        for program in programs.iter().filter(is_meant) {
            let filters = filter.map(str::to_owned).into_iter().collect();
            match chosen.iter_mut().find(|tests| tests.program == *program) {
                Some(tests) if filter.is_none() || tests.filters.is_empty() => tests.filters.clear(),
                Some(tests) => tests.filters.extend(filters),
                None => chosen.push(Choice { program: program.clone(), filters }),
            }
        }
    }
    Ok(chosen)
}

/// The files that differ from a commit, with those that git does not know yet. The default is the last commit that the upstream
/// branch has too, or `HEAD` without one.
pub(super) fn changed_files(since: Option<&str>) -> Result<Vec<String>> {
    let shared = || git(&["merge-base", "HEAD", "@{upstream}"]).unwrap_or_else(|_| "HEAD".to_owned());
    let since = since.map_or_else(shared, str::to_owned);
    let changed = git(&["diff", "-z", "--name-only", "--no-renames", "--end-of-options", since.trim(), "--"])
        .with_context(|| format!("the changes since `{}` cannot be listed", since.trim()))?;
    let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok((changed + &new).split_terminator('\0').map(str::to_owned).collect())
}

/// The names of the tests for a change to these files: the tests of their crates and of the product's crates above those, and the
/// closest system tests.
pub(super) fn affected(crates: &[Crate], programs: &[Program], files: &[String]) -> Vec<String> {
    let mut names = BTreeSet::new();
    let mut changed = BTreeSet::new();
    for file in files {
        if let Some(program) = programs.iter().find(|program| is_part_of(program, file)) {
            names.insert(program.name());
            continue;
        }
        let closest = CLOSEST.iter().filter(|(path, _)| file.starts_with(path)).max_by_key(|(path, _)| path.len());
        names.extend(closest.into_iter().flat_map(|(_, tests)| tests.split_whitespace().map(str::to_owned)));
        let is_for_all = ["Cargo.toml", "Cargo.lock"].contains(&file.as_str());
        let is_inside = |one: &&Crate| is_for_all || workspace().join(file).starts_with(one.directory());
        changed.extend(crates.iter().filter(is_inside).map(Crate::name));
    }
    let is_next = |one: &&Crate, changed: &BTreeSet<&str>| {
        !TESTING.contains(&one.name()) && !changed.contains(one.name()) && one.uses().any(|used| changed.contains(used))
    };
    while let Some(above) = crates.iter().find(|one| is_next(one, &changed)) {
        changed.insert(above.name());
    }
    let is_unit_test = |one: &&Program| one.kind() != Kind::Cluster && (one.krate() != SYSTEM || one.is_library());
    names.extend(programs.iter().filter(is_unit_test).filter(|one| changed.contains(one.krate())).map(Program::name));
    names.into_iter().collect()
}

/// Whether a file belongs to a program under `tests` alone: `tests/NAME.*` or `tests/NAME/…` in its crate. A system test's NAME begins with its area.
fn is_part_of(program: &Program, file: &str) -> bool {
    let module = program.module.as_ref().map(|module| format!("/{module}")).unwrap_or_default();
    let home = program.home.strip_prefix(workspace()).unwrap_or(&program.home);
    let rest = file.strip_prefix(&format!("{}/tests/{}{module}", home.display(), program.target.name));
    rest.is_some_and(|rest| rest.starts_with(['.', '/']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::crates;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    fn chosen(names: &str) -> Result<Vec<String>> {
        let chosen = named(&Program::all(&crates()?)?, &words(names))?;
        Ok(chosen.iter().map(|tests| [vec![tests.program.name()], tests.filters.clone()].concat().join(" ")).collect())
    }

    #[test]
    fn name_stands_for_a_system_test_a_crate_or_some_tests_of_them() {
        assert_eq!(chosen("policy").unwrap(), ["tests/policy"]);
        assert_eq!(chosen("daemon/").unwrap(), ["daemon/lib", "daemon/overlayd"]);
        assert_eq!(chosen("cli/commands docker::a::b docker::c").unwrap(), ["cli/commands", "tests/docker a::b c"]);
        assert_eq!(chosen("join::a join join::b").unwrap(), ["tests/join"]);
        assert_eq!(chosen("services/ services").unwrap(), ["services/lib", "tests/services"]);
        assert!(chosen("::manual").unwrap().contains(&"control/lib manual".to_owned()));
        assert!(chosen("polcy").unwrap_err().to_string().contains("`polcy`"));
    }

    #[test]
    fn area_stands_for_its_modules_and_a_wrong_one_names_the_others() {
        let programs = Program::all(&crates().unwrap()).unwrap();
        assert_eq!(
            area(&programs, "http").unwrap(),
            ["tests/apps", "tests/mesh", "tests/page", "tests/sites", "tests/ways"]
        );
        assert!(area(&programs, "htp").unwrap_err().to_string().contains("engines, http, "));
    }

    #[test]
    fn change_selects_its_crate_those_above_and_the_closest_system_tests() {
        let crates = crates().unwrap();
        let programs = Program::all(&crates).unwrap();
        let affected = |files: &str| affected(&crates, &programs, &words(files)).join(" ");
        assert_eq!(
            affected("libs/plumbing/src/ports.rs"),
            "daemon/lib daemon/overlayd director/lib plumbing/lib tests/ports"
        );
        assert_eq!(
            affected("tests/tests/engines/docker/chaos.rs tests/tests/kubernetes/policy_model.rs"),
            "tests/docker tests/policy_model"
        );
        assert!(affected("wire/src/lib.rs").contains("kubernetes/overlay-kubernetes"));
        assert!(affected("Cargo.lock").contains("resolver/lib"));
        assert_eq!(affected("LICENSE-MIT"), "");
    }

    #[test]
    fn tables_name_only_what_exists_and_every_crate() {
        let files = crate::checks::sources::files("", "").unwrap();
        for (path, tests) in CLOSEST {
            assert!(files.iter().any(|file| file.starts_with(path)), "no file starts with {path}");
            chosen(tests).unwrap();
        }
        for one in crates().unwrap() {
            assert!(
                CLOSEST.iter().any(|(path, _)| workspace().join(path) == one.directory()),
                "{} has no row",
                one.name()
            );
        }
        for download in overlay_netns_harness::tools::DOWNLOADS {
            chosen(&download.users.join(" ")).unwrap();
        }
    }
}
