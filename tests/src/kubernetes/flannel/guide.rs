//! Runs the commands of `docs/guide/kubernetes-from-flannel.md` as they stand in the file.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes};

const GUIDE: &str = "docs/guide/kubernetes-from-flannel.md";
/// The directory that the guide's paths start from.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// How many seconds one command may take. One of them is a loop without an end of its own.
const TIMEOUT_S: &str = "180";

/// The blocks of commands in the section whose heading has these words. It fails unless there are exactly `N`.
pub(super) fn blocks<const N: usize>(heading: &str) -> Result<[String; N]> {
    let guide = std::fs::read_to_string(format!("{WORKSPACE}/{GUIDE}")).with_context(|| format!("reading {GUIDE}"))?;
    let mut sections = guide.split("\n## ").skip(1);
    let section = sections.find(|section| section.lines().next().is_some_and(|line| line.contains(heading)));
    let section = section.with_context(|| format!("the guide has no section {heading:?}"))?;
    let blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<String> = blocks.map(str::to_owned).collect();
    blocks.try_into().ok().with_context(|| format!("the section {heading:?} of the guide does not have {N} blocks"))
}

/// Runs a block line by line as the administrator, with `NODE` set. Each line must succeed.
pub(super) fn follow(cluster: &Kubernetes, block: &str, node: &str) -> Result<()> {
    for line in block.lines() {
        let outcome = match line.strip_prefix("ssh $NODE sudo ") {
            Some("reboot") => cluster.node(node).and_then(|node| node.crash().and_then(|()| node.boot())),
            Some(command) => cluster.host(node).run(&["sh", "-c", command]).map(drop),
            None => {
                let script = format!("cd \"$0\"; NODE={node}; {line}");
                cluster.host(API_HOST).run(&["timeout", TIMEOUT_S, "sh", "-ec", &script, WORKSPACE]).map(drop)
            }
        };
        outcome.with_context(|| format!("`{line}` for {node}\n{}", cluster.describe()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guide_has_the_blocks_that_the_row_runs() {
        assert!(blocks::<1>("Prepare").is_ok() && blocks::<2>("Move each node").is_ok());
        assert!(blocks::<3>("Remove flannel").is_ok() && blocks::<2>("Going back").is_ok());
        assert!(blocks::<2>("Prepare").is_err());
    }
}
