//! The paths that all Ingresses have for one host, as its sites for HTTP and HTTPS. The quirks are those of ingress-nginx.

use std::cmp::Reverse;
use std::sync::Arc;

use overlay_routes::gateway::{Backend, BackendTls, Entry, SitePlan, Trust};
use overlay_routes::ingress::{AuthService, Ingress, IngressPath, Matching, PathKind, Settings, UpstreamTls};
use overlay_routes::matching::RegexOrder;
use overlay_routes::names::is_host_name;
use overlay_routes::site::Table;
use serde_json::{Value, json};

use super::backends::{Backends, Used};
use super::policy::table;
use super::references::{authority, credential, users};
use crate::gateway::objects::{Key, Kind, Object};
use crate::gateway::outcome::{Pool, Source};

/// One path of one Ingress.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) object: &'a Object,
    pub(super) ingress: &'a Ingress,
    pub(super) path: &'a IngressPath,
}

/// The sites of one host.
#[derive(Debug, Default)]
pub(super) struct Host {
    /// Says from what they were made.
    pub(super) origin: String,
    pub(super) plain: Arc<str>,
    pub(super) secure: Arc<str>,
    /// The site that gets its TLS unopened.
    pub(super) passthrough: Option<Arc<str>>,
    pub(super) pools: Used,
    /// Each with its Ingress.
    pub(super) refusals: Vec<(Key, String)>,
    pub(super) warnings: Vec<(Key, String)>,
}

struct Builder<'a> {
    backends: &'a Backends<'a>,
    members: &'a [Member<'a>],
    host: Host,
}

/// The text of a site of Ingresses.
pub(super) fn site(entries: &[Entry]) -> Arc<str> {
    let entries: Vec<String> = entries.iter().filter_map(|entry| serde_json::to_string(entry).ok()).collect();
    SitePlan::text(false, RegexOrder::Written, &entries).into()
}

impl Member<'_> {
    fn settings(&self) -> Option<&Settings> {
        self.ingress.settings.as_ref().ok()
    }

    fn is_canary(&self) -> bool {
        self.object.annotations["nginx.ingress.kubernetes.io/canary"] == "true"
            || self.settings().is_some_and(|settings| settings.canary.is_some())
    }

    fn has_path_of(&self, other: &Self) -> bool {
        (&self.path.path, self.path.kind) == (&other.path.path, other.path.kind)
    }

    /// A Secret that an annotation names. It must be in the Ingress's own namespace.
    fn secret(&self, given: &str) -> Result<Key, String> {
        let own = self.object.key.namespace.as_str();
        let (namespace, name) = given.split_once('/').unwrap_or((own, given));
        if namespace == own {
            Ok(Key::new(own, name))
        } else {
            Err(format!("the Secret {given} is in another namespace"))
        }
    }
}

/// Builds the sites of a host from its paths, those of the oldest Ingress first.
pub(super) fn build(backends: &Backends<'_>, members: &[Member<'_>], has_certificate: bool) -> Host {
    let mut builder = Builder { backends, members, host: Host::default() };
    let matching = members.iter().map(|it| it.ingress.matching(it.path)).max().unwrap_or(Matching::Plain);
    let mut mains: Vec<&Member<'_>> = Vec::new();
    for member in members.iter().filter(|member| !member.is_canary()) {
        match mains.iter().find(|main| main.has_path_of(member)) {
            Some(main) if main.object.key == member.object.key => {}
            Some(main) => {
                builder.warn(member, format!("the older Ingress {} has the path {}", main.object.key, member.path.path))
            }
            None => mains.push(member),
        }
    }
    for canary in members.iter().filter(|it| it.is_canary() && !mains.iter().any(|main| main.has_path_of(it))) {
        builder.warn(canary, format!("no other Ingress has the path {} of this canary", canary.path.path));
    }
    mains.sort_by_key(|main| (main.path.kind == PathKind::Default, Reverse(main.path.path.len()), main.path.kind));
    let (mut plain, mut secure) = (Vec::new(), Vec::new());
    for main in mains {
        let name = ("name", format!("Ingress {} path {}", main.object.key, main.path.path).into());
        let mut condition = main.path.widest_condition(matching);
        condition.extend(table([name]));
        let entries = builder.entries(main, matching, &condition).unwrap_or_else(|why| {
            builder.host.refusals.push((main.object.key.clone(), why));
            vec![Entry { rule: condition.clone(), is_refused: true, ..Entry::default() }]
        });
        let redirects =
            |it: &Settings| it.redirects_always || it.is_passthrough || it.redirects_with_tls && has_certificate;
        if main.settings().is_some_and(redirects) && !main.path.is_challenge() {
            condition.insert("redirect".to_owned(), json!({ "scheme": "https", "status": 308 }));
            plain.push(Entry { rule: condition, ..Entry::default() });
        } else {
            plain.extend(entries.iter().cloned());
        }
        if main.settings().is_some_and(|settings| settings.is_passthrough) && builder.host.passthrough.is_none() {
            let mut entry = entries.last().cloned().unwrap_or_default();
            entry.rule.retain(|key, _| matches!(key.as_str(), "name" | "sources" | "deny_sources"));
            entry.backends.iter_mut().for_each(|backend| backend.tls = None);
            entry.limit_owners.clear();
            builder.host.passthrough = Some(site(&[entry]));
        }
        secure.extend(entries);
    }
    Host { plain: site(&plain), secure: site(&secure), ..builder.host }
}

impl Builder<'_> {
    fn warn(&mut self, member: &Member<'_>, warning: String) {
        self.host.warnings.push((member.object.key.clone(), warning));
    }

    /// The rules of one path, the most special first.
    fn entries(&mut self, main: &Member<'_>, matching: Matching, condition: &Table) -> Result<Vec<Entry>, String> {
        let settings = main.ingress.settings.as_ref().map_err(String::clone)?;
        // Another Ingress may have made it an expression.
        main.path.condition(matching)?;
        let mut entry = Entry { rule: condition.clone(), sends_real_ip: true, ..Entry::default() };
        entry.rule.extend(settings.rule.clone());
        entry.limit_owners = vec![format!("Ingress {}", main.object.key); 2];
        if let Some(target) = settings.rewrite_target.as_ref().filter(|target| **target != main.path.path) {
            entry.rule.entry("rewrite").or_insert(json!({}))["path"] = target.as_str().into();
        }
        if let Some(secret) = &settings.users {
            entry.rule.insert("basic_auth".to_owned(), users(self.backends.objects, &main.secret(secret)?)?.into());
        }
        if let Some(auth) = &settings.auth {
            entry.auth = Some(self.auth_service(main, auth)?);
            entry.rule.insert("forward_auth".to_owned(), auth.rule.clone());
        }
        let own = self.backend(main, main)?;
        let mut entries = Vec::new();
        if let Some(root) = settings.app_root.as_ref().filter(|root| main.path.path == "/" && *root != "/") {
            let rule = table([
                ("name", entry.rule["name"].clone()),
                ("exact", "/".into()),
                ("redirect", json!({ "path": root })),
            ]);
            entries.push(Entry { rule, ..Entry::default() });
        }
        entry.backends = vec![own.clone()];
        let mut canaries = self.members.iter().filter(|it| it.has_path_of(main));
        if let Some((member, canary)) = canaries.find_map(|it| Some((it, it.settings()?.canary.as_ref()?))) {
            let other = self.backend(member, main)?;
            for (header, is_for_canary) in &canary.headers {
                let mut special =
                    Entry { backends: vec![if *is_for_canary { &other } else { &own }.clone()], ..entry.clone() };
                special.rule.insert("header".to_owned(), header.clone());
                entries.push(special);
            }
            entry.backends =
                vec![Backend { weight: canary.weights.1, ..own }, Backend { weight: canary.weights.0, ..other }];
        }
        entries.push(entry);
        entries.iter().try_for_each(|entry| entry.to_rule().map(drop)).map_err(|fault| fault.to_string())?;
        Ok(entries)
    }

    /// The Service of a path, spoken to as the annotations of `main` say.
    fn backend(&mut self, member: &Member<'_>, main: &Member<'_>) -> Result<Backend, String> {
        let service = Key::new(&member.object.key.namespace, &member.path.service);
        let pool = match self.backends.service(&service, (&member.path.port, "TCP")) {
            Ok((_, pool)) => Some(self.keep(pool)),
            Err(why) => (self.warn(member, why), None).1,
        };
        let settings = main.settings();
        let tls = settings.and_then(|it| it.tls.as_ref()).map(|tls| self.tls(main, tls)).transpose()?;
        Ok(Backend {
            pool,
            weight: 1,
            protocol: settings.map(|it| it.protocol).unwrap_or_default(),
            tls,
            ..Backend::default()
        })
    }

    fn keep(&mut self, pool: Pool) -> String {
        let key = pool.key.clone();
        self.host.pools.insert(Arc::new(pool));
        key
    }

    fn tls(&self, member: &Member<'_>, wish: &UpstreamTls) -> Result<BackendTls, String> {
        let (objects, secret) = (self.backends.objects, wish.secret.as_ref().map(|it| member.secret(it)).transpose()?);
        let trust = match secret.as_ref().filter(|_| wish.verified_name.is_some()) {
            Some(secret) => Trust::Given(authority(objects, (Kind::Secret, secret))?),
            None => Trust::Anybody,
        };
        let has_only_authority =
            |secret: &&Key| objects.get(Kind::Secret, secret).is_some_and(|it| it.spec["tls.key"].is_null());
        let client =
            secret.as_ref().filter(|it| !has_only_authority(it)).map(|it| credential(objects, it)).transpose()?;
        if let Some(name) = wish.server_name.as_ref().filter(|name| !is_host_name(name)) {
            return Err(format!("proxy-ssl-name is {name}, which is no host name"));
        }
        Ok(BackendTls {
            server_name: wish.server_name.clone(),
            trust,
            names: Vec::from_iter(wish.verified_name.clone()),
            client,
        })
    }

    /// The backend of `auth-url`: another path of this host, or a name that the controller looks up.
    fn auth_service(&mut self, main: &Member<'_>, auth: &AuthService) -> Result<Backend, String> {
        let Some(host) = auth.host.as_ref().filter(|host| **host != main.path.host) else {
            let serves = |it: &&Member<'_>| {
                let rest = auth.path.strip_prefix(it.path.path.trim_end_matches('/'));
                let fits = |rest: &str| match it.path.kind {
                    PathKind::Exact => auth.path == it.path.path,
                    PathKind::Prefix => rest.is_empty() || rest.starts_with('/'),
                    _ => auth.path.starts_with(&it.path.path),
                };
                rest.is_some_and(fits) && !it.is_canary()
            };
            // Its Service is asked directly, so the Ingress must add nothing to the decision. Nor may a page for all paths answer.
            let is_plain = |it: &Settings| {
                let decides = ["sources", "deny_sources", "redirect"].iter().any(|key| it.rule.contains_key(*key));
                it.auth.is_none() && it.users.is_none() && it.rewrite_target.is_none() && !decides
            };
            let found = self.members.iter().filter(serves).min_by_key(|it| Reverse(it.path.path.len()));
            let found =
                found.filter(|it| it.path.path != "/" && it.settings().is_some_and(is_plain)).ok_or_else(|| {
                    format!(
                        "auth-url needs an Ingress of its own for {}, without authentication, ranges or rewrites",
                        auth.path
                    )
                })?;
            return self.backend(found, found);
        };
        let tls = auth.is_secure.then(|| BackendTls {
            server_name: Some(host.clone()),
            trust: Trust::System,
            names: vec![host.clone()],
            client: None,
        });
        let own = &main.object.key.namespace;
        let pool = match host.split('.').collect::<Vec<_>>()[..] {
            [name, namespace, "svc", ..] if namespace == own => {
                self.backends.service(&Key::new(own, name), (&Value::from(auth.port), "TCP"))?.1
            }
            // Through its ClusterIP, as ingress-nginx would call it. Only refusals of it reach the client.
            _ => Pool { key: format!("{host}:{}", auth.port), source: Source::Name(host.clone(), auth.port) },
        };
        Ok(Backend { pool: Some(self.keep(pool)), host: Some(host.clone()), tls, ..Backend::default() })
    }
}
