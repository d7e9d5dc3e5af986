//! Finds what serves each Ingress today, and gives each such origin a class of ours.
//!
//! Two origins never share a class, because a second class is how people keep hosts private.

use std::collections::BTreeSet;

use serde_json::json;

use super::controller::{self, NGINX_CLASS, NginxController};
use super::counterpart::{CounterpartClass, IngressScope};
use super::installed::{InstalledGateway, MAIN_CLASS, REPLACES};
use super::{arguments, exposure};
use crate::command::kubernetes::check::api::{Ingress, IngressClass};
use crate::command::kubernetes::check::distribution;
use crate::command::kubernetes::check::model::{ClusterObjects, known};

/// Leaves room for the prefixes of a class and its Service, and for a number.
const MAX_STEM_BYTES: usize = 28;

/// An installation of ingress-nginx, or a class that none of them serves.
pub(super) struct MigrationOrigin<'a> {
    pub(super) controller: Option<NginxController<'a>>,
    /// Its classes, the main one first. There is at least one.
    pub(super) classes: Vec<String>,
    /// Whether its class is the cluster's default, or is taken to be.
    is_default: bool,
    /// The class of ours that replaces it.
    pub(super) target: String,
    pub(super) counterpart: CounterpartClass,
}

/// The place of an Ingress after the move.
pub(super) struct IngressPlacement<'a> {
    pub(super) ingress: &'a Ingress,
    pub(super) target: String,
    /// Whether it has a class of ours already.
    pub(super) has_moved: bool,
    /// A change in who serves it.
    pub(super) difference: Option<String>,
}

pub(super) fn find<'a>(cluster: &'a ClusterObjects, installed: &InstalledGateway<'a>) -> Vec<MigrationOrigin<'a>> {
    let mut origins = Vec::new();
    for controller in controller::find(cluster) {
        origins.push(MigrationOrigin::new(classes_of(&controller, cluster), Some(controller)));
    }

    let implied = implied_class(&origins, cluster, installed);
    let unclaimed = known(&cluster.ingresses).iter();
    let unclaimed = unclaimed.filter(|ingress| !origins.iter().any(|origin| origin.serves(ingress)));
    let used: BTreeSet<_> = unclaimed.filter_map(|ingress| ingress.class().or(implied)).collect();
    for class in used {
        if installed.serving(Some(class)).is_none() && !origins.iter().any(|origin| origin.answers_to(class)) {
            origins.push(MigrationOrigin::new(vec![class.to_owned()], None));
        }
    }

    let main = main_origin(&origins, cluster, installed);
    choose_targets(&mut origins, main, installed);
    for origin in &mut origins {
        origin.is_default = implied.is_some_and(|class| origin.has_class(class));
        origin.counterpart = match &origin.controller {
            Some(controller) => counterpart_of_nginx(controller, cluster),
            None => counterpart_of_class(origin, cluster),
        };
        if distribution::owner_of_web_ports(cluster).is_some() {
            exposure::avoid_balancer(&mut origin.counterpart);
        }
        exposure::choose_service_type(&installed.settings["classes"][&origin.target], &mut origin.counterpart);

        if origin.target == MAIN_CLASS {
            origin.counterpart.values[REPLACES] = json!(origin.class());
        } else if installed.is_main_in_use && installed.replaced_class().is_none() && !installed.defines(&origin.target)
        {
            let why = "a new address is needed, because the class overlay is in use and may have other clients";
            let next =
                "if both are for the same clients, install gateway.classes.overlay.replaces=OLD-CLASS and check again";
            origin.counterpart.advise(why, next);
        }
    }
    origins
}

pub(super) fn place<'a>(
    ingress: &'a Ingress,
    origins: &[MigrationOrigin<'_>],
    installed: &InstalledGateway<'a>,
) -> IngressPlacement<'a> {
    let class = ingress.class();
    let mut serving: Vec<_> = origins.iter().filter(|origin| origin.serves(ingress)).collect();
    serving.sort_by_key(|origin| Some(origin.class()) != class);

    if let Some(ours) = installed.serving(class) {
        return match serving.first() {
            Some(origin) if class.is_none() && origin.target != ours => {
                let why = format!("it names no class, so the default class {ours} publishes it at its own address too");
                IngressPlacement { ingress, target: origin.target.clone(), has_moved: false, difference: Some(why) }
            }
            _ => IngressPlacement { ingress, target: ours.to_owned(), has_moved: true, difference: None },
        };
    }

    let difference = match serving[..] {
        [] if class.is_none() && origins.iter().any(|origin| origin.controller.is_none()) => {
            Some("it names no class, and its controller is not known, so a move may publish it".to_owned())
        }
        [] if origins.iter().any(|origin| origin.controller.is_some()) => {
            Some("no ingress-nginx serves it today, so a move may publish it".to_owned())
        }
        [_, second, ..] => Some(format!("{} serves it too, but it gets only one address", second.description())),
        _ => None,
    };

    let nearest = || origins.iter().find(|origin| class.map_or(origin.is_default, |class| origin.answers_to(class)));
    let target = serving.first().copied().or_else(nearest).map_or(MAIN_CLASS, |origin| &origin.target);
    IngressPlacement { ingress, target: target.to_owned(), has_moved: false, difference }
}

impl<'a> MigrationOrigin<'a> {
    fn new(classes: Vec<String>, controller: Option<NginxController<'a>>) -> Self {
        Self { controller, classes, is_default: false, target: String::new(), counterpart: CounterpartClass::new() }
    }

    pub(super) fn description(&self) -> String {
        let classes = self.classes.join(" and ");
        match &self.controller {
            Some(controller) => format!("the class {classes} of {}", controller.name()),
            None => format!("the class {classes}"),
        }
    }

    fn class(&self) -> &str {
        self.classes.first().map_or("", String::as_str)
    }

    fn has_class(&self, class: &str) -> bool {
        self.classes.iter().any(|own| own == class)
    }

    /// Whether a name means this origin, in an Ingress's `spec` or in its annotation.
    fn answers_to(&self, class: &str) -> bool {
        self.has_class(class) || self.controller.as_ref().is_some_and(|controller| controller.class() == class)
    }

    fn serves(&self, ingress: &Ingress) -> bool {
        let class = ingress.class();
        let Some(controller) = &self.controller else {
            return class.map_or(self.is_default, |class| class == self.class());
        };

        let has_class = match class {
            Some(class) if ingress.spec.ingress_class_name.is_some() => self.has_class(class),
            Some(annotated) => annotated == controller.class(),
            None => controller.is_on("watch-ingress-without-class"),
        };
        has_class && controller.watches(&ingress.metadata.namespace)
    }
}

fn classes_of(controller: &NginxController<'_>, cluster: &ClusterObjects) -> Vec<String> {
    let owned = known(&cluster.ingress_classes).iter().filter(|class| controller.owns(class));
    let mut classes: Vec<_> = owned.map(|class| class.name().to_owned()).collect();

    classes.sort_by_key(|class| class != controller.class());
    if classes.is_empty() {
        classes.push(controller.class().to_owned());
    }
    classes
}

/// The old class of the Ingresses that name none: the cluster's default, or `nginx` if nothing else can be serving them.
fn implied_class<'a>(
    controllers: &[MigrationOrigin<'_>],
    cluster: &'a ClusterObjects,
    installed: &InstalledGateway<'a>,
) -> Option<&'a str> {
    let is_unserved = controllers.is_empty() && installed.serving(None).is_none();
    let default = default_classes(cluster).find(|class| installed.serving(Some(class)).is_none());
    default.or(is_unserved.then_some(NGINX_CLASS))
}

fn choose_targets(origins: &mut [MigrationOrigin<'_>], main: Option<usize>, installed: &InstalledGateway<'_>) {
    let mut taken = BTreeSet::new();

    for (index, origin) in origins.iter_mut().enumerate() {
        let stem = origin.class().to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        let own = format!("{MAIN_CLASS}-{stem:.MAX_STEM_BYTES$}").trim_end_matches('-').to_owned();

        // An installed class stays the target. Otherwise a private class would become the main one once it is the last.
        let mut choices: Vec<_> =
            origin.classes.iter().chain([&own]).filter(|name| installed.defines(name)).cloned().collect();
        choices.push(own.clone());
        choices.retain(|name| !installed.shared_classes.contains(name.as_str()));
        if main == Some(index) {
            let installed_count = choices.iter().take_while(|name| installed.defines(name)).count();
            choices.insert(installed_count, MAIN_CLASS.to_owned());
        }

        let mut choices = choices.into_iter().chain((2..).map(|number| format!("{own}-{number}")));
        origin.target = choices.find(|name| taken.insert(name.clone())).expect("the numbers do not run out");
    }
}

/// The origin that becomes [`MAIN_CLASS`]: the only one, the cluster's default, the class `nginx`, or the only ingress-nginx.
///
/// Once that class is in use, its address may be public, so only the origin that its values name can have it.
fn main_origin(
    origins: &[MigrationOrigin<'_>],
    cluster: &ClusterObjects,
    installed: &InstalledGateway<'_>,
) -> Option<usize> {
    let position = |class: &str| {
        let as_main_class = origins.iter().position(|origin| origin.class() == class);
        as_main_class.or_else(|| origins.iter().position(|origin| origin.has_class(class)))
    };

    if installed.is_main_in_use {
        return installed.replaced_class().and_then(position);
    }

    // Controllers come first in the list.
    let is_alone = origins.len() == 1 || origins.iter().filter(|origin| origin.controller.is_some()).count() == 1;
    default_classes(cluster).chain([NGINX_CLASS]).find_map(position).or(is_alone.then_some(0))
}

fn default_classes(cluster: &ClusterObjects) -> impl Iterator<Item = &str> {
    known(&cluster.ingress_classes).iter().filter(|class| class.is_default()).map(IngressClass::name)
}

fn counterpart_of_nginx(controller: &NginxController<'_>, cluster: &ClusterObjects) -> CounterpartClass {
    let mut class = CounterpartClass::of_nginx(cluster);
    arguments::migrate(controller, &cluster.named, &mut class);
    match &cluster.services {
        Ok(services) => exposure::migrate(controller, services, &mut class),
        Err(why) => class.note_unreadable("the controller's Service", why),
    }
    exposure::check_policies(controller, known(&cluster.network_policies), &mut class);

    if controller.has_own_template() {
        class.add_difference(
            IngressScope::All,
            "a custom template of nginx is not carried over, so any protection in it is missing",
        );
    }
    class
}

fn counterpart_of_class(origin: &MigrationOrigin<'_>, cluster: &ClusterObjects) -> CounterpartClass {
    let object = known(&cluster.ingress_classes).iter().find(|class| class.name() == origin.class());
    let owner = object.map(|class| class.spec.controller.as_str());

    let mut class = CounterpartClass::of_nginx(cluster);
    if let Some(owner) = owner.filter(|owner| !owner.contains("ingress-nginx")) {
        // Only nginx limits bodies by default.
        class.values =
            if owner.contains("nginx") { json!({}) } else { json!({ "annotations": { "proxy-body-size": "0" } }) };
        class.add_difference(
            IngressScope::All,
            format!("the settings of {owner} are not read, so any protection in them is missing"),
        );
    } else if let Err(why) = cluster.deployments.as_ref().and(cluster.daemon_sets.as_ref()) {
        class.note_unreadable("the old controller", why);
    } else {
        let why = "no old controller was found, so the defaults of ingress-nginx are assumed";
        class.advise(why, "if one runs elsewhere, add its settings and protections to the values");
    }

    let ingresses: Vec<_> = known(&cluster.ingresses).iter().filter(|ingress| origin.serves(ingress)).collect();
    if let Some(service) = exposure::service_of(&ingresses, known(&cluster.services)) {
        exposure::migrate_service(service, &mut class);
    }
    class
}
