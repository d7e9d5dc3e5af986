//! `overlayctl tap`: the live requests of this host's proxy or mesh proxy, or of a cluster's Gateways.

use overlay_control::ControlError;
use overlay_control::api::{RequestLine, call};
use overlay_control::codes::{Code, exit};

use super::Context;
use crate::args::Tap;
use crate::output::Outcome;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, words: &Tap) -> Outcome {
    let (mut from, mut left, mut is_mesh) = (None, words.count.unwrap_or(u64::MAX), words.mesh);
    let is_client = |line: &RequestLine, wanted: &String| {
        line.client_name.as_ref() == Some(wanted) || line.client.is_some_and(|it| wanted.parse() == Ok(it))
    };
    let is_wanted = |line: &&RequestLine| {
        words.site.as_ref().is_none_or(|site| line.site.as_ref() == Some(site) || line.host == *site)
            && words
                .service
                .as_deref()
                .is_none_or(|wanted| line.service.as_ref().and_then(|it| it.split(':').next()) == Some(wanted))
            && words.client.as_ref().is_none_or(|wanted| is_client(line, wanted))
            && (!words.errors || line.status >= 400)
    };
    while left > 0 {
        let client = context.client()?;
        let tapped =
            if is_mesh { client.call(call::mesh::Tap { from }) } else { client.call(call::site::Tap { from }) };
        let tapped = match tapped {
            Err(ControlError::Api(error)) if !is_mesh && from.is_none() && error.code == Code::NotFound.name() => {
                // Without either proxy, the error is that about sites.
                context.call(call::mesh::Figures).map_err(|_| error)?;
                is_mesh = true;
                continue;
            }
            // A take-over closes the connection.
            Err(ControlError::Closed) if from.take().is_some() => {
                context.disconnect();
                continue;
            }
            tapped => tapped?,
        };
        from = Some(tapped.next);
        if tapped.lost > 0 {
            context.output.remark(&format!("{} requests are not shown, because they came too fast", tapped.lost));
        }
        for line in tapped.lines.iter().filter(is_wanted).take(usize::try_from(left).unwrap_or(usize::MAX)) {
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
