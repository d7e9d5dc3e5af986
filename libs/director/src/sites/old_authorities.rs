//! The problem of a proxy that has an authority in the one-level form: a root that signs with its own key.

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_wire::ShellWord;

use super::SiteContext;
use super::proxies::PlannedProxy;

/// One problem for each such proxy, on its hosts and on those that can replace the authority.
pub(super) fn problems(proxies: &[PlannedProxy], here: &SiteContext<'_>) -> Vec<Problem> {
    let is_definer = here.definers.contains(&here.own);
    let runs_here = |proxy: &PlannedProxy| proxy.hosts.iter().any(|host| host.id == Some(here.own));

    proxies.iter().filter(|proxy| is_definer || runs_here(proxy)).filter_map(problem).collect()
}

fn problem(proxy: &PlannedProxy) -> Option<Problem> {
    let holders = proxy.hosts_with_old_authority();
    if holders.is_empty() {
        return None;
    }

    let name = &proxy.name;
    let next = if proxy.definition.replace_old_authorities {
        format!("it is being replaced; if this lasts, see `overlayctl status` on {}", first_names(&holders))
    } else {
        format!("run `overlayctl proxy replace-ca {}`; clients must then install the new root", ShellWord(&name))
    };
    Some(Problem {
        code: ProblemCode::OldAuthority.into(),
        what: format!("the authority of the proxy {name} signs with the key of its root"),
        why: "Java and Android ignore a root's name constraints, so its key could vouch for any name there".to_owned(),
        next,
    })
}
