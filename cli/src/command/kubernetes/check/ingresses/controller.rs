//! Finds the installations of ingress-nginx, and reads their command lines.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::ObjectKey;

use super::patterns::NamePatterns;
use crate::command::kubernetes::check::api::{Container, IngressClass, Object, PodSpec, Workload};
use crate::command::kubernetes::check::model::{ClusterObjects, known};

/// The defaults of `--controller-class` and `--ingress-class`.
const NGINX_CONTROLLER: &str = "k8s.io/ingress-nginx";
pub(super) const NGINX_CLASS: &str = "nginx";
const PROGRAM: &str = "nginx-ingress-controller";
/// Its images, in any registry. F5's controller, `nginx/nginx-ingress`, is another program.
const IMAGES: NamePatterns =
    NamePatterns("*ingress-nginx/controller* *ingress-nginx-controller* *nginx-ingress-controller*");

/// A Deployment or a DaemonSet of ingress-nginx.
pub(super) struct NginxController<'a> {
    pub(super) workload: &'a Workload,
    pub(super) container: &'a Container,
    /// Its flags, without dashes. One without a value is `true`.
    pub(super) arguments: BTreeMap<String, String>,
}

pub(super) fn find(cluster: &ClusterObjects) -> Vec<NginxController<'_>> {
    let workloads = known(&cluster.deployments).iter().chain(known(&cluster.daemon_sets));
    let mut controllers: Vec<_> = workloads.filter_map(NginxController::read).collect();

    // Of two with the same class, the one that runs counts.
    controllers.sort_by_key(|controller| controller.workload.spec.replicas == Some(0));
    controllers
}

impl<'a> NginxController<'a> {
    fn read(workload: &'a Workload) -> Option<Self> {
        workload.spec.template.spec.containers.iter().find_map(|container| {
            let args = command_line(workload, container);
            let arguments = parse_flags(&args);

            let runs_program =
                args.iter().any(|word| word.starts_with('/') && word.rsplit('/').next() == Some(PROGRAM));
            let has_class = arguments.get("controller-class").is_some_and(|class| class.contains("nginx"));
            let is_nginx = runs_program || has_class || IMAGES.contains(&container.image);
            let is_default_backend = container.image.contains("defaultbackend");
            (is_nginx && !is_default_backend).then_some(Self { workload, container, arguments })
        })
    }

    pub(super) fn name(&self) -> String {
        self.workload.full_name()
    }

    pub(super) fn namespace(&self) -> &'a str {
        &self.workload.metadata.namespace
    }

    pub(super) fn pod(&self) -> &'a Object<PodSpec> {
        &self.workload.spec.template
    }

    pub(super) fn argument(&self, flag: &str) -> Option<&str> {
        self.arguments.get(flag).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_on(&self, flag: &str) -> bool {
        self.argument(flag).and_then(parse_bool) == Some(true)
    }

    /// The class that it serves by the annotation `kubernetes.io/ingress.class`.
    pub(super) fn class(&self) -> &str {
        self.argument("ingress-class").unwrap_or(NGINX_CLASS)
    }

    /// Whether it serves an IngressClass.
    pub(super) fn owns(&self, class: &IngressClass) -> bool {
        class.spec.controller == self.argument("controller-class").unwrap_or(NGINX_CONTROLLER)
            || self.is_on("ingress-class-by-name") && class.name() == self.class()
    }

    pub(super) fn watches(&self, namespace: &str) -> bool {
        self.argument("watch-namespace").is_none_or(|watched| watched == namespace)
    }

    pub(super) fn has_own_template(&self) -> bool {
        self.container.volume_mounts.iter().any(|mount| mount.mount_path.starts_with("/etc/nginx/template"))
    }

    /// The object that a setting names as `NAMESPACE/NAME`; `None` if that is malformed or has an unknown variable.
    pub(super) fn object(&self, reference: &str) -> Option<ObjectKey> {
        let (namespace, name) = reference.split_once('/').unwrap_or((self.namespace(), reference));
        let is_plain = [namespace, name].iter().all(|part| !part.is_empty() && !part.contains(['$', '/']));
        is_plain.then(|| ObjectKey::new(namespace, name))
    }
}

/// Reads a truth value as Go does.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// The arguments of a container's command, with its variables filled in. A shell's script is split at white space.
fn command_line(workload: &Workload, container: &Container) -> Vec<String> {
    let namespace = workload.metadata.namespace.as_str();
    let mut variables = BTreeMap::from([("POD_NAMESPACE", namespace)]);
    for variable in &container.env {
        let is_namespace = variable.value_from.field_ref.field_path == "metadata.namespace";
        if let Some(value) = variable.value.as_deref().or(is_namespace.then_some(namespace)) {
            variables.insert(&variable.name, value);
        }
    }

    let args = container.command_line().flat_map(str::split_whitespace).filter(|word| *word != "\\");
    args.map(|word| expand(&word.replace(['"', '\''], ""), &variables)).collect()
}

/// Replaces `$(NAME)` and `${NAME}`. A value longer than an object's name is of no use here, and is left out.
fn expand(word: &str, variables: &BTreeMap<&str, &str>) -> String {
    const MAX_VALUE_BYTES: usize = 320;
    let fill = |part: &str| {
        let (name, rest) = part.strip_prefix(['(', '{'])?.split_once([')', '}'])?;
        variables.get(name).filter(|value| value.len() <= MAX_VALUE_BYTES).map(|value| format!("{value}{rest}"))
    };

    let mut parts = word.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    expanded.extend(parts.map(|part| fill(part).unwrap_or_else(|| format!("${part}"))));
    expanded
}

fn parse_flags(args: &[String]) -> BTreeMap<String, String> {
    let mut flags = BTreeMap::new();
    let mut args = args.iter().peekable();
    while let Some(word) = args.next() {
        let Some(flag) = word.strip_prefix("--").filter(|flag| !flag.is_empty()) else { continue };

        let (name, value) = match flag.split_once('=') {
            Some(pair) => pair,
            None => (flag, args.next_if(|next| !next.starts_with('-')).map_or("true", String::as_str)),
        };
        flags.insert(name.to_owned(), value.to_owned());
    }
    flags
}
