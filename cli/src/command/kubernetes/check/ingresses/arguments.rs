//! Carries the arguments of ingress-nginx over. Each is mapped, known to be harmless, or named as a difference.

use serde_json::json;

use super::config_map;
use super::controller::NginxController;
use super::counterpart::{CounterpartClass, IngressScope, NGINX_PREFIX, entries};
use super::patterns::NamePatterns;
use super::release::NginxRelease;
use crate::command::kubernetes::check::named::NamedObjects;

/// Arguments that are read where classes, Services and backends are matched.
const READ_ELSEWHERE: NamePatterns = NamePatterns(
    "controller-class ingress-class ingress-class-by-name watch-ingress-without-class watch-namespace publish-service
     http-port https-port disable-svc-external-name enable-ssl-passthrough",
);
/// Arguments about the controller's own running, which no request notices.
const HARMLESS: NamePatterns = NamePatterns(
    "apiserver-host certificate-authority kubeconfig election-* disable-leader-election sync-* disable-sync-events
     profil* health-check-* healthz-* update-status* status-* report-* publish-status-address *metrics* *-buckets
     bucket-factor monitor-max-batch-size ssl-passthrough-proxy-port default-server-port stream-port validating-webhook*
     disable-full-test enable-annotation-validation deep-inspect internal-logger-address *shutdown-grace-period
     dynamic-configuration-retries maxmind-* v vmodule *stderr* log_* skip_* add_dir_header one_output",
);

pub(super) fn migrate(controller: &NginxController<'_>, named: &NamedObjects, class: &mut CounterpartClass) {
    for (flag, value) in controller.arguments.iter().filter(|(_, value)| !value.is_empty()) {
        match flag.as_str() {
            "configmap" => config_map::migrate(controller, value, named, class),
            "default-ssl-certificate" => match controller.object(value) {
                Some(secret) => class.values["defaultCertificate"] = json!(secret.to_string()),
                None => class.add_difference(
                    IngressScope::All,
                    format!("--{flag} is not a plain NAMESPACE/NAME, so set defaultCertificate yourself"),
                ),
            },
            "tcp-services-configmap" | "udp-services-configmap" => {
                let protocol = if flag.starts_with("tcp") { "TCP" } else { "UDP" };
                for (port, backend) in entries(config_map::read(controller, value, named, class)) {
                    let why = format!("{protocol} port {port} to {backend} needs a Gateway with a {protocol}Route");
                    class.add_difference(IngressScope::OtherTraffic, why);
                }
            }
            "annotations-prefix" => check_prefix(value, class),
            _ if READ_ELSEWHERE.contains(flag) || HARMLESS.contains(flag) => {}
            _ => {
                if let Some((scope, consequence)) = loss(controller, flag) {
                    class.add_difference(scope, format!("--{flag} is not carried over, so {consequence}"));
                }
            }
        }
    }

    if controller.argument("configmap").is_none() {
        config_map::judge_defaults(controller, class);
    }
    judge_null_origin(controller, class);

    if !controller.is_on("enable-ssl-passthrough") {
        let why = "ssl-passthrough takes effect, while ingress-nginx ignores it without --enable-ssl-passthrough";
        class.add_difference(IngressScope::annotated("ssl-passthrough"), why);
    }
}

fn judge_null_origin(controller: &NginxController<'_>, class: &mut CounterpartClass) {
    let why = "the origin null in cors-allow-origin is allowed, while ingress-nginx before 1.13 ignores it";
    match NginxRelease::of(controller) {
        Some(release) if release >= NginxRelease::NULL_ORIGIN => {}
        Some(_) => class.add_difference(IngressScope::NullOrigin, why),
        None => class.add_possible_difference(IngressScope::NullOrigin, why),
    }
}

/// The consequence of losing an argument, unless it is a switch that is off.
fn loss(controller: &NginxController<'_>, flag: &str) -> Option<(IngressScope, &'static str)> {
    let if_on = |scope, consequence| controller.is_on(flag).then_some((scope, consequence));
    match flag {
        "disable-catch-all" => if_on(IngressScope::CatchAll, "an Ingress without a host is served too"),
        "enable-ssl-chain-completion" => {
            if_on(IngressScope::All, "each Secret must have its intermediate certificates")
        }
        "enable-topology-aware-routing" => if_on(IngressScope::All, "requests also go to pods in other zones"),
        "default-backend-service" => {
            Some((IngressScope::OtherTraffic, "requests that no Ingress matches get a plain 404"))
        }
        "watch-namespace-selector" => Some((IngressScope::OtherTraffic, "every namespace can use the class")),
        _ => Some((IngressScope::All, "whatever it does is lost")),
    }
}

fn check_prefix(prefix: &str, class: &mut CounterpartClass) {
    let prefix = format!("{prefix}/");
    if prefix == NGINX_PREFIX {
        return;
    }

    let why = format!(
        "--annotations-prefix is not carried over, so annotations and their protections count under {NGINX_PREFIX}, \
         and not under {prefix}"
    );
    class.add_difference(IngressScope::annotated(""), &why);
    class.add_difference(IngressScope::Annotated(prefix), why);
}
