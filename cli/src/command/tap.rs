//! `overlayctl tap`: the live requests of this host's proxy or mesh proxy, or of a cluster's Gateways.

use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

use overlay_control::api::{RequestLine, TapBatch, call};
use overlay_control::codes::{Code, exit};
use overlay_control::{ControlClient, ControlError};

use super::{Context, names};
use crate::args::{TapArgs, is_name};
use crate::output::{CliError, CliResult};
use crate::units;

pub(super) fn run(context: &mut Context<'_>, args: &TapArgs) -> CliResult {
    let mut left = args.count.unwrap_or(u64::MAX);
    let client_addresses = match &args.client {
        // A client that has yet to start has no address, but the mesh will report its name.
        Some(name) if is_name(name) => names::all_addresses(context, name).unwrap_or_default(),
        address => address.iter().filter_map(|text| text.parse().ok()).collect(),
    };
    let is_client = |line: &RequestLine, requested: &String| {
        line.client_name.as_ref() == Some(requested)
            || line.client.is_some_and(|client| client_addresses.contains(&client))
    };
    let is_selected = |line: &&RequestLine| {
        args.site.as_ref().is_none_or(|site| line.site.as_ref() == Some(site) || line.host == *site)
            && args
                .service
                .as_deref()
                .is_none_or(|requested| line.service.as_ref().and_then(|it| it.split(':').next()) == Some(requested))
            && args.client.as_ref().is_none_or(|requested| is_client(line, requested))
            && (!args.errors || line.status >= 400)
    };
    let (sender, batches) = sync_channel(1);
    for (proxy, first) in first_batches(context, args)? {
        let socket = context.socket.clone();
        let sender = sender.clone();
        std::thread::spawn(move || {
            follow(proxy, &socket, first, &sender).map_err(|error| sender.send(Err(error)).is_ok())
        });
    }
    drop(sender);
    context.disconnect();

    while left > 0 {
        let Ok(tapped) = batches.recv() else { break };
        let tapped = tapped?;
        if tapped.lost > 0 {
            context.output.remark(&format!("{} requests are not shown, because they came too fast", tapped.lost));
        }
        for line in tapped.lines.iter().filter(is_selected).take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            if context.output.json {
                context.output.stream("request", line)
            } else {
                context.output.line(&describe(line))
            }?;
        }
        context.output.flush()?;
    }
    Ok(exit::OK)
}

#[derive(Clone, Copy)]
enum TapSource {
    Sites,
    Mesh,
}

impl TapSource {
    fn tap(self, client: &mut ControlClient, from: Option<u64>) -> Result<TapBatch, ControlError> {
        match self {
            Self::Sites => client.call(call::site::Tap { from }),
            Self::Mesh => client.call(call::mesh::Tap { from }),
        }
    }
}

/// Chooses the proxies, and asks each once. A service or a client may have requests in both.
fn first_batches(context: &mut Context<'_>, args: &TapArgs) -> Result<Vec<(TapSource, TapBatch)>, CliError> {
    let client = context.client()?;
    let mut first = |proxy: TapSource| proxy.tap(client, None).map(|tapped| (proxy, tapped));
    if args.mesh {
        return Ok(vec![first(TapSource::Mesh)?]);
    }
    let may_be_in_mesh =
        args.service.is_some() || args.client.is_some() || args.site.as_ref().is_some_and(|name| !name.contains('.'));
    match first(TapSource::Sites) {
        Ok(sites) if may_be_in_mesh => Ok([sites].into_iter().chain(first(TapSource::Mesh)).collect()),
        // Without either proxy, the error is that about sites.
        Err(ControlError::Api(error)) if error.code == Code::NotFound.name() => {
            Ok(vec![first(TapSource::Mesh).map_err(|_| error)?])
        }
        sites => Ok(vec![sites?]),
    }
}

/// Passes on a proxy's requests, until nobody takes them.
fn follow(
    proxy: TapSource,
    socket: &Path,
    mut tapped: TapBatch,
    batches: &SyncSender<Result<TapBatch, ControlError>>,
) -> Result<(), ControlError> {
    let mut client = ControlClient::connect(socket)?;
    loop {
        let from = tapped.next;
        if batches.send(Ok(tapped)).is_err() {
            return Ok(());
        }
        tapped = match proxy.tap(&mut client, Some(from)) {
            // A take-over closes the connection.
            Err(ControlError::Closed) => {
                client = ControlClient::connect(socket)?;
                proxy.tap(&mut client, None)?
            }
            tapped => tapped?,
        };
    }
}

fn describe(line: &RequestLine) -> String {
    let RequestLine { method, scheme, host, path, status, .. } = line;
    let at = line.at.map(|at| at.to_string()).unwrap_or_default();
    let details = [
        line.side.map(|side| format!("{}'s side", side.name())),
        line.reason.clone(),
        line.refused_by.as_ref().map(|rule| format!("refused by {rule}")),
        line.audited_by.as_ref().map(|rule| format!("audited by {rule}")),
        line.rule.as_ref().map(|rule| if rule.contains(' ') { rule.clone() } else { format!("rule {rule}") }),
        line.service
            .as_ref()
            .map(|service| line.instance.iter().fold(format!("to {service}"), |text, it| format!("{text}: {it}"))),
        (line.attempts > 1).then(|| format!("{} attempts", line.attempts)),
        line.cache.as_ref().map(|word| format!("cache {word}")),
        line.cause.as_ref().map(|cause| format!("cause: {cause}")),
    ];
    let address = units::or_dash(line.client);
    let client = line.client_name.as_ref().map_or(address.clone(), |name| format!("{name} ({address})"));
    let (time, details) = (units::rtt(line.duration_us), details.into_iter().flatten().collect::<Vec<_>>());
    format!(
        "{} {client} {method} {scheme}://{host}{path} {status} {time} {}",
        at.get(11..23).unwrap_or_default(),
        details.join(", ")
    )
}
