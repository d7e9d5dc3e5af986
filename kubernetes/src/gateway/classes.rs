//! The classes of Ingresses, and the proxies that serve each.
//!
//! People keep private hosts apart by class, so a class of the chart's values must never fall back to the shared proxies. Its
//! IngressClass therefore names a controller of its own, which gets no proxies without the values.
//!
//! The values alone suffice to serve a class. Helm deletes the IngressClasses while the controller still runs, and the proxies must
//! keep their routes then.

use std::collections::BTreeSet;

use overlay_routes::kubernetes::ObjectKey;

use super::object::{KubeMetadata, KubeObject};
use super::objects::Objects;
use super::outcome::ClassNotice;
use super::proxy_names::SHARED_CLASS;
use super::resources::builtin::IngressClassSpec;
use super::settings::GatewaySettings;

/// The annotation that names the class on each object of its proxies.
pub(super) const CLASS_ANNOTATION: &str = "overlay/ingress-class";
/// The controller of the IngressClass `overlay`, and of hand-made ones.
const SHARED_CONTROLLER: &str = "overlay.internal/ingress";
/// The controller of the chart's other IngressClasses.
const SEPARATE_CONTROLLER: &str = "overlay.internal/separate-ingress";
const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

type IngressClass = KubeObject<IngressClassSpec>;

/// Whether another controller has this class, and so writes the status of its Ingresses.
pub(super) fn is_foreign(class: &IngressClass) -> bool {
    ![SHARED_CONTROLLER, SEPARATE_CONTROLLER].contains(&class.spec.controller.as_str())
}

#[derive(Clone, Copy)]
pub(super) struct IngressClasses<'a> {
    pub(super) objects: &'a Objects,
    pub(super) settings: &'a GatewaySettings,
}

impl<'a> IngressClasses<'a> {
    /// The classes that have proxies.
    pub(super) fn with_proxies(self) -> BTreeSet<&'a str> {
        self.settings.classes.keys().map(String::as_str).chain([SHARED_CLASS]).collect()
    }

    /// The classes that the proxies of one class serve.
    pub(super) fn served_with(self, name: &'a str) -> BTreeSet<&'a str> {
        let mut names = BTreeSet::from([name]);
        if name == SHARED_CLASS {
            let sharing_classes = self.objects.ingress_classes.iter().filter(|class| self.uses_shared_proxies(class));
            names.extend(sharing_classes.map(|class| class.key().name.as_str()));
        }
        names
    }

    /// The class of the Ingresses that name none. Of several, one with an address of its own wins.
    pub(super) fn default_class(self, earlier: Option<String>) -> Option<String> {
        let mut candidates = Vec::new();
        for (name, _) in self.settings.classes.iter().filter(|(_, class)| class.default) {
            candidates.push(name.as_str());
        }
        for class in self.objects.ingress_classes.oldest_first().into_iter().rev() {
            if !is_foreign(class) && class.meta.annotation(DEFAULT_ANNOTATION) == Some("true") {
                candidates.push(&class.key().name);
            }
        }

        let shared = self.served_with(SHARED_CLASS);
        match candidates.into_iter().min_by_key(|name| shared.contains(name)) {
            Some(name) => Some(name.to_owned()),
            None => earlier.filter(|name| self.object(name).is_none()),
        }
    }

    /// The class to whose proxies an object belongs, if the values no longer have that class.
    pub(super) fn removed_class_of(self, object: &KubeMetadata) -> Option<&str> {
        let name = object.annotation(CLASS_ANNOTATION).filter(|_| object.is_of_proxies())?;
        (self.settings.proxies_of(name) == object.key && !self.with_proxies().contains(name)).then_some(name)
    }

    /// Whether a removed class keeps its Service: a forgotten value must not cost the address, nor let the class use the shared proxies.
    pub(super) fn keeps_service(self, name: &str) -> bool {
        self.object(name).is_some_and(|class| class.spec.controller == SHARED_CONTROLLER)
            || self.objects.ingresses.iter().any(|ingress| ingress.view().class() == Some(name))
    }

    pub(super) fn notices(self) -> Vec<ClassNotice> {
        let mut notices = Vec::new();
        for class in self.objects.ingress_classes.iter() {
            notices.extend(self.warning(class).map(|message| ClassNotice { object: class.meta.id(), message }));
        }

        for service in self.objects.services.in_namespace(&self.settings.namespace) {
            if let Some(name) = self.removed_class_of(&service.meta).filter(|name| self.keeps_service(name)) {
                let message = format!(
                    "the class {name} has left the chart's value gateway.classes, so its Ingresses are not served; \
                     add it again, or delete them and the IngressClass to release its address"
                );
                notices.push(ClassNotice { object: service.meta.id(), message });
            }
        }
        notices
    }

    fn warning(self, class: &IngressClass) -> Option<String> {
        let name = &class.key().name;
        let is_in_values = self.settings.classes.contains_key(name);
        match class.spec.controller.as_str() {
            _ if name == SHARED_CLASS => None,
            _ if self.uses_shared_proxies(class) => Some(format!(
                "the class {name} shares the address of the class {SHARED_CLASS}, so it keeps no Ingress private; \
                 add it to the chart's value gateway.classes to give it an address of its own"
            )),
            SHARED_CONTROLLER if is_in_values => Some(format!(
                "the IngressClass {name} names the controller {SHARED_CONTROLLER}, so it would be served at the shared \
                 address if it left the chart's values; delete it, and apply the chart again"
            )),
            SEPARATE_CONTROLLER if !is_in_values => Some(format!(
                "the class {name} is not served; add it to the chart's value gateway.classes, or delete it"
            )),
            other if is_in_values && is_foreign(class) => Some(format!(
                "the class {name} is served at the Service {}, but {other} writes the status of its Ingresses \
                 until its IngressClass is deleted",
                self.settings.proxies_of(name)
            )),
            _ => None,
        }
    }

    /// Whether it is a hand-made class that the shared proxies serve. A Service shows that other values have parted it from them.
    fn uses_shared_proxies(self, class: &IngressClass) -> bool {
        let name = &class.key().name;
        let service = self.objects.services.get(&self.settings.proxies_of(name));
        class.spec.controller == SHARED_CONTROLLER
            && !self.with_proxies().contains(name.as_str())
            && service.is_none_or(|service| self.removed_class_of(&service.meta).is_none())
    }

    fn object(self, name: &str) -> Option<&'a IngressClass> {
        self.objects.ingress_classes.get(&ObjectKey::new("", name))
    }
}
