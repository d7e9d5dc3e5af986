//! All Ingresses of our classes, as the listeners and sites of one set of proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::claims::{Claims, SHARE_ANNOTATION};
use overlay_routes::gateway::{ANY_HOST, Credential, Entry, Listener, Mode};
use overlay_routes::ingress::{Ingress, class_of, foreign_protections, mixed_classes, refuse_guarded, twin};
use overlay_routes::names::certificate_names;
use serde_json::json;

use super::hosts::{self, Member};
use super::listeners::checked;
use super::pass::Pass;
use super::policy::table;
use crate::gateway::objects::{Key, Kind, Object, list, text};
use crate::gateway::outcome::{IngressVerdict, Plan, Proxies, Verdict};

/// The controller that an IngressClass names.
const CONTROLLER: &str = "overlay.internal/ingress";
/// The name of the proxies, in the overlay's own namespace.
const PROXIES: &str = "overlay-ingress";
const HTTP: &str = "http";
const HTTPS: &str = "https";

fn listener(name: &str, (port, mode): (u16, Mode), hostname: &str) -> Listener {
    Listener {
        name: name.to_owned(),
        port,
        hostname: hostname.to_owned(),
        mode,
        certificates: Vec::new(),
        clients: None,
    }
}

pub(super) fn translate(pass: &mut Pass<'_>) {
    let objects = pass.backends.objects;
    let classes: Vec<_> =
        objects.by_age(Kind::IngressClass).into_iter().filter(|it| it.spec["controller"] == CONTROLLER).collect();
    let Some(class) = classes.first() else { return };
    let is_ours = |object: &&Object| {
        let named = class_of(&object.annotations, &object.spec);
        let is_default = |class: &Object| class.annotations["ingressclass.kubernetes.io/is-default-class"] == "true";
        classes.iter().any(|class| named.map_or(is_default(class), |name| name == class.key.name))
    };
    let proxies = Key::new(&pass.backends.settings.namespace, PROXIES);
    let ours = objects.all(Kind::Ingress).filter(is_ours);
    let mut all: Vec<_> = ours.map(|object| (object, Ingress::read(&object.annotations, &object.spec))).collect();
    all.sort_by_key(|(object, _)| object.age());
    let (mut claims, earlier) = (Claims::default(), pass.earlier_claims.get(&proxies));
    // Names stay with the holders of the last pass, and after a restart with those that have an address. Guests have one too.
    let (sharing, others): (Vec<_>, Vec<_>) =
        all.iter().partition(|(it, _)| it.annotations[SHARE_ANNOTATION].is_string());
    for (object, ingress) in sharing.into_iter().chain(others) {
        let (namespace, has_address) =
            (&object.key.namespace, !list(&object.status["loadBalancer"]["ingress"]).is_empty());
        for name in ingress.names().iter().filter(|name| earlier.map_or(has_address, |it| it.is_held(name, namespace)))
        {
            claims.insert(name, namespace, text(&object.annotations[SHARE_ANNOTATION]));
        }
    }
    for (object, ingress) in &mut all {
        ingress.claim(&mut claims, (&object.key.namespace, text(&object.annotations[SHARE_ANNOTATION])));
    }
    refuse_guarded(all.iter_mut().map(|(object, ingress)| (object.key.to_string(), ingress)));
    let mixed = mixed_classes(&classes.iter().map(|class| class.key.name.as_str()).collect());
    let verdict = |(object, ingress): &(&Object, Ingress)| {
        let ignored = ingress.ignored.iter().map(|name| format!("the annotation {name} has no effect"));
        let warnings =
            foreign_protections(&object.annotations).into_iter().chain(mixed.clone()).chain(ignored).collect();
        (
            object.key.clone(),
            IngressVerdict { proxies: proxies.clone(), refusal: ingress.settings.as_ref().err().cloned(), warnings },
        )
    };
    let mut verdicts: BTreeMap<_, _> = all.iter().map(verdict).collect();
    let plan = plan(pass, &all, &mut verdicts);
    let ports = if verdicts.is_empty() { BTreeSet::new() } else { [(80, false), (443, false)].into() };
    pass.outcome.verdicts.extend(verdicts.into_iter().map(|(key, it)| ((Kind::Ingress, key), Verdict::Ingress(it))));
    pass.memory.claims.insert(proxies.clone(), claims);
    let owner = (Kind::IngressClass, class.key.clone());
    pass.outcome.proxies.insert(proxies, Proxies { owner, ports, addresses: Vec::new(), plan: Arc::new(plan) });
}

fn plan(pass: &mut Pass<'_>, all: &[(&Object, Ingress)], verdicts: &mut BTreeMap<Key, IngressVerdict>) -> Plan {
    let mut https = listener(HTTPS, (443, Mode::Https), ANY_HOST);
    https.certificates.push(pass.memory.fallback.clone());
    let (mut members, mut secured) = (BTreeMap::<&str, Vec<Member<'_>>>::new(), BTreeSet::new());
    for (object, ingress) in all {
        ingress
            .paths
            .iter()
            .for_each(|path| members.entry(&path.host).or_default().push(Member { object, ingress, path }));
        for (secret, listed) in &ingress.tls {
            // A certificate is shown only for the Ingress's own hosts, whatever else it covers.
            let is_listed =
                |host: &String| listed.is_empty() || certificate_names(host).any(|name| listed.contains(&name));
            let hosts: Vec<String> = ingress.names().into_iter().filter(is_listed).collect();
            secured.extend(hosts.iter().cloned());
            match checked(pass.backends.objects, &mut pass.memory.credentials, Key::new(&object.key.namespace, secret))
            {
                Ok(_) if hosts.is_empty() => {}
                Ok(found) => https.certificates.push(Credential { hosts: Some(hosts), ..Credential::clone(&found) }),
                Err(why) => verdicts.entry(object.key.clone()).or_default().warnings.push(format!(
                    "{}, so clients see a certificate that they do not trust",
                    if secret.is_empty() { "tls names no Secret" } else { &why }
                )),
            }
        }
    }
    let (mut plan, mut earlier) = (Plan::default(), std::mem::take(&mut pass.memory.hosts));
    let place = |plan: &mut Plan, listener: &str, name: &str, site: &Arc<str>| {
        plan.sites.entry(listener.to_owned()).or_default().insert(name.to_owned(), Arc::clone(site));
    };
    for (name, paths) in &members {
        let has_certificate = secured.contains(*name);
        let origin = paths.iter().fold(has_certificate.to_string(), |text, Member { object, ingress, .. }| {
            format!(
                "{text} {} {} {} {:?}",
                object.uid,
                object.generation,
                object.annotations,
                ingress.settings.as_ref().err()
            )
        });
        let host = earlier.remove(*name).filter(|known| known.origin == origin);
        let host = host.unwrap_or_else(|| {
            Arc::new(hosts::Host { origin, ..hosts::build(&pass.backends, paths, has_certificate) })
        });
        for (key, why) in &host.refusals {
            verdicts.entry(key.clone()).or_default().refusal.get_or_insert_with(|| why.clone());
        }
        host.warnings
            .iter()
            .for_each(|(key, warning)| verdicts.entry(key.clone()).or_default().warnings.push(warning.clone()));
        place(&mut plan, HTTP, name, &host.plain);
        place(&mut plan, HTTPS, name, &host.secure);
        if let Some(site) = &host.passthrough {
            let passthrough = listener(&format!("passthrough/{name}"), (443, Mode::Passthrough), name);
            place(&mut plan, &passthrough.name, name, site);
            plan.listeners.push(passthrough);
        }
        let asks = |it: &&Member<'_>| it.ingress.settings.as_ref().is_ok_and(|settings| settings.redirects_www);
        if let Some(asker) =
            paths.iter().find(asks).filter(|_| !name.starts_with('*') && !members.contains_key(&*twin(name)))
        {
            let label = format!("Ingress {} from-to-www-redirect", asker.object.key);
            let rule = table([("name", label.into()), ("redirect", json!({ "host": name, "status": 308 }))]);
            let site = hosts::site(&[Entry { rule, ..Entry::default() }]);
            [HTTP, HTTPS].into_iter().for_each(|listener| place(&mut plan, listener, &twin(name), &site));
        }
        plan.pools.extend(host.pools.iter().cloned());
        pass.memory.hosts.insert((*name).to_owned(), host);
    }
    plan.listeners.extend([listener(HTTP, (80, Mode::Http), ANY_HOST), https]);
    plan
}
