//! The README's quick start for Kubernetes repeats commands of the guides, which other tests run. This keeps the copies alike, and needs no root.

use anyhow::Result;
use overlay_tests::page::{Block, Step};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commands of the blocks that begin with these words.
fn commands(page: &str, starts: &[&str]) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for start in starts {
        for step in Block::find(page, start)?.steps()? {
            if let Step::Run { host, command, .. } = step {
                commands.push(format!("{host}: {command}"));
            }
        }
    }
    Ok(commands)
}

#[test]
fn kubernetes_has_the_guides_commands_with_the_files_of_a_release() -> Result<()> {
    let guide = commands("docs/guide/kubernetes.md", &["cargo lab image", "overlayctl kubernetes check"])?;
    let mut expected = Vec::new();
    for command in guide.iter().filter(|command| !command.contains("cargo lab")) {
        let command = command.replace("overlayd-image.tar", &format!("overlayd-{VERSION}-x86_64-image.tar"));
        expected.push(command.replace("dist/kubernetes/chart", &format!("./overlay-{VERSION}.tgz")));
    }

    let selftest = commands("docs/guide/kubernetes-troubleshooting.md", &["overlayctl kubernetes selftest"])?;
    expected.extend(selftest);

    assert_eq!(commands("README.md", &["sudo ctr", "overlayctl kubernetes check"])?, expected);
    Ok(())
}
