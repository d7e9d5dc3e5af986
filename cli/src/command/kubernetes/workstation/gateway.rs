//! The gateway's part of `overlayctl kubernetes status`.
//!
//! Workloads and routes are read from the API server, so that their faults show when no controller runs.

mod controllers;
mod findings;
mod proxies;
mod state;
mod tenants;
mod workload;

use std::collections::BTreeMap;

use overlay_control::api::{OverallHealth, Problem};
use overlay_control::codes::exit;
use serde::Serialize;

use self::controllers::ControllerSummary;
pub(super) use self::controllers::pod_to_ask;
use self::findings::GatewayFindings;
use self::proxies::ProxySet;
use self::state::ObservedGateway;
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::status;
use crate::output::{CliError, Output};
use crate::table::TextTable;
use crate::units;

#[derive(Debug, Serialize)]
pub(super) struct GatewayOverview {
    /// Absent if no problem was found, but the workloads could not be read.
    health: Option<OverallHealth>,
    controllers: Option<ControllerSummary>,
    proxies: Vec<ProxySet>,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    omitted_warnings: BTreeMap<String, usize>,
}

impl GatewayOverview {
    /// Returns `None` for a cluster without controllers and proxies.
    pub(super) fn examine(kubectl: &Kubectl) -> Option<Self> {
        let mut findings = GatewayFindings::default();
        let state = ObservedGateway::read(kubectl, &mut findings)?;
        let controllers = controllers::examine(&state, &mut findings);
        let proxies = proxies::examine(&state, &mut findings);
        tenants::examine(kubectl, &state, &mut findings);

        let is_complete = state.controllers.is_some() && state.proxies.is_some();
        Some(Self {
            health: Some(findings.health()).filter(|health| is_complete || *health != OverallHealth::Healthy),
            controllers,
            proxies,
            problems: findings.report.problems,
            warnings: findings.report.warnings,
            omitted_warnings: findings.report.omitted,
        })
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self.health {
            None | Some(OverallHealth::Healthy) => exit::OK,
            Some(OverallHealth::Degraded) => exit::DEGRADED,
            Some(OverallHealth::Unhealthy) => exit::UNHEALTHY,
        }
    }

    pub(super) fn print(&self, output: &mut Output) -> Result<(), CliError> {
        output.line(match self.health {
            None => "gateway      unknown",
            Some(OverallHealth::Healthy) => "gateway      healthy",
            Some(OverallHealth::Degraded) => "gateway      degraded",
            Some(OverallHealth::Unhealthy) => "gateway      unhealthy",
        })?;
        if let Some(ControllerSummary { ready, wanted, leader }) = &self.controllers {
            let leader = leader.as_ref().map(|pod| format!(", led by {pod}")).unwrap_or_default();
            output.line(&format!("controllers  {ready} of {wanted} ready{leader}"))?;
        }
        if !self.proxies.is_empty() {
            output.line("")?;
            output.table(&self.table(), "")?;
        }

        for problem in &self.problems {
            output.line("")?;
            status::problem(output, None, problem)?;
        }
        for warning in &self.warnings {
            output.line("")?;
            status::warning(output, warning)?;
        }
        for (code, count) in &self.omitted_warnings {
            output.line("")?;
            output.line(&format!("warning[{code}]: {count} more are not shown"))?;
        }
        Ok(())
    }

    fn table(&self) -> TextTable {
        let mut table = TextTable::new(&["PROXIES OF", "READY", "CONNECTED", "ADDRESS"]);
        for set in &self.proxies {
            let ready = format!("{} of {}", set.ready, set.wanted);
            table.row(vec![set.owner.clone(), ready, units::or_dash(set.connected), units::list(&set.addresses)]);
        }
        table
    }
}
