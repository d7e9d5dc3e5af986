//! Runs the cases of `tests/fixtures/ingress-nginx.txt`, whose first lines explain them.

use overlay_routes::kubernetes::InstanceSource;
use overlay_routes::kubernetes::ingress::{GENERAL_DIFFERENCES, IngressWarning};
use tokio::time::Instant;

use super::*;
use crate::testing::IDENTITY;

/// The file is read when the test runs, so a new case needs no build.
fn cases() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/ingress-nginx.txt")).unwrap()
}

#[derive(Default)]
struct Case<'a> {
    title: &'a str,
    class: Value,
    ingresses: Vec<Value>,
    steps: Vec<Step<'a>>,
    /// A phrase from the difference that `check` reports.
    said: Option<&'a str>,
}

/// A request or another action, with the observations that follow it.
struct Step<'a> {
    action: &'a str,
    in_nginx: &'a str,
    here: Option<&'a str>,
}

fn parse(text: &str) -> Vec<Case<'_>> {
    let mut cases = Vec::new();
    for paragraph in text.split("\n== ").skip(1) {
        let mut lines = paragraph.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut case = Case { title: lines.next().unwrap(), class: json!({}), ..Case::default() };
        lines.for_each(|line| case.add_line(line));
        cases.push(case);
    }
    cases
}

impl<'a> Case<'a> {
    fn add_line(&mut self, line: &'a str) {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        let setting = || rest.trim().split_once(": ").map(|(name, value)| (name, value.replace("EMPTY", ""))).unwrap();
        match word {
            "ingress" => self.ingresses.push(ingress_of(rest, self.ingresses.len())),
            "" => {
                let annotations = &mut self.ingresses.last_mut().unwrap()["metadata"]["annotations"];
                annotations[format!("nginx.ingress.kubernetes.io/{}", setting().0)] = setting().1.into();
            }
            "class" => self.class["annotations"][setting().0] = setting().1.into(),
            "default-certificate" => self.class["defaultCertificate"] = rest.into(),
            "here" => self.steps.last_mut().unwrap().here = Some(rest),
            "said" => self.said = Some(rest),
            _ => {
                let (action, in_nginx) = line.split_once(" => ").unwrap_or((line, ""));
                self.steps.push(Step { action, in_nginx, here: None });
            }
        }
    }

    /// Returns what does not hold.
    async fn run(&self) -> Vec<String> {
        let mut class = Class::plain(&[]);
        class.objects.ca = pem::encode("CERTIFICATE", IDENTITY.cert.der());
        class.apply(self.class.clone(), &self.ingresses);

        let mut faults = Vec::from_iter(self.judge_verdicts(&class));
        let mut previous = Exchange::default();
        for step in &self.steps {
            match step.action.split_once(' ').unwrap_or((step.action, "")) {
                ("trust", _) => class.trust_client(),
                ("auth", behaviour) => class.auth.behave(behaviour),
                ("fail", behaviour) => class.backends[0].behave(behaviour),
                ("kill", _) => class.backends[0].kill().await,
                _ => previous = step.run(&class, previous, &mut faults).await,
            }
        }
        faults
    }

    /// `check` may call the Ingresses the same only if all steps are, or if it lists the difference for every Ingress.
    fn judge_verdicts(&self, class: &Class) -> Option<String> {
        let mut reported = Vec::new();
        for verdict in class.translation.verdicts.values() {
            reported.extend(verdict.refusals.iter().map(ToString::to_string));
            reported.extend(verdict.differences().chain(verdict.uncompared()).map(ToString::to_string));
        }

        let holds = match self.said {
            Some(phrase) => reported
                .iter()
                .map(String::as_str)
                .chain(GENERAL_DIFFERENCES.iter().copied())
                .any(|it| it.contains(phrase)),
            None => reported.is_empty() && self.steps.iter().all(|step| step.here.is_none()),
        };
        (!holds).then(|| format!("check says {reported:?}"))
    }
}

fn ingress_of(phrase: &str, number: usize) -> Value {
    fn path(spec: &mut Value) -> &mut Value {
        &mut spec["rules"][0]["http"]["paths"][0]
    }
    let mut phrase = phrase.split(' ');
    let place = phrase.next().unwrap();
    let mut object = ingress(place, &[]);
    object["metadata"]["name"] = format!("i{number}").into();

    for word in phrase {
        let spec = &mut object["spec"];
        match word.split_once('=').unwrap_or((word, "")) {
            ("to", service) => path(spec)["backend"]["service"]["name"] = service.into(),
            ("port", port) => {
                let number = port.parse::<u16>().map(|number| json!({ "number": number }));
                path(spec)["backend"]["service"]["port"] = number.unwrap_or(json!({ "name": port }));
            }
            ("created", time) => object["metadata"]["creationTimestamp"] = time.into(),
            ("tls", secret) => spec["tls"] = json!([{ "secretName": secret, "hosts": [place.split('/').next()] }]),
            ("default", _) => {
                spec["defaultBackend"] = json!({ "service": { "name": "auth", "port": { "number": 80 } } })
            }
            ("no-paths", _) => spec["rules"][0]["http"] = Value::Null,
            ("no-rules", _) => spec["rules"] = Value::Null,
            (path_type, _) => path(spec)["pathType"] = path_type.into(),
        }
    }
    object
}

/// A request with everything that its client and its backends have seen.
#[derive(Default)]
struct Exchange {
    response: Message,
    /// The Secret whose certificate was shown, or `backend`.
    certificate: String,
    seconds: u64,
    /// The last cookie that was set.
    cookie: String,
    is_same_pod: bool,
}

impl Step<'_> {
    async fn run(&self, class: &Class, previous: Exchange, faults: &mut Vec<String>) -> Exchange {
        let repeated = self.action.split_once("x ").and_then(|(count, rest)| Some((count.parse().ok()?, rest)));
        let (count, request) = repeated.unwrap_or((1, self.action));
        let mut exchanges = Vec::new();
        for _ in 0..count {
            exchanges.push(send(class, request, exchanges.last().unwrap_or(&previous)).await);
        }

        let holds = |observations: &str| observations.split(" | ").all(|one| is_observed(class, &exchanges, one));
        if !holds(self.here.unwrap_or(self.in_nginx)) || self.here.is_some() && holds(self.in_nginx) {
            let Message { head, body } = &exchanges.last().unwrap().response;
            let pods = Vec::from_iter(exchanges.iter().map(|it| (it.response.header("x-instance"), it.seconds)));
            faults.push(format!("{} gives {head:?} {:.600?} {pods:?}", self.action, String::from_utf8_lossy(body)));
        }
        exchanges.pop().unwrap()
    }
}

async fn send(class: &Class, request: &str, previous: &Exchange) -> Exchange {
    let request = request.replace("COOKIE", &previous.cookie).replace("LONG", &"a".repeat(9000));
    let mut parts = request.split(" | ");
    let line = parts.next().unwrap();
    let headers: Vec<&str> = parts.collect();

    let (mut wire, certificate) = match line.strip_prefix("https ") {
        Some(line) => connect_securely(class, line.split([' ', '/']).nth(1).unwrap()).await,
        None => (class.proxy.connect_to(ListenerKind::Gateway { port: 80 }, CLIENT), String::new()),
    };
    let start = Instant::now();
    wire.begin(line.trim_start_matches("https "), &headers).await;
    if let Some(length) = headers.iter().find_map(|header| header.strip_prefix("Content-Length: ")) {
        wire.write(vec![b'a'; length.parse().unwrap()]).await;
    } else if headers.contains(&"Transfer-Encoding: chunked") {
        wire.write("1\r\na\r\n0\r\n\r\n").await;
    }
    let response = wire.response().await;

    let set = response.header("set-cookie").split(';').next().filter(|cookie| !cookie.is_empty());
    Exchange {
        certificate,
        seconds: start.elapsed().as_secs(),
        cookie: set.unwrap_or(&previous.cookie).to_owned(),
        is_same_pod: response.header("x-instance") == previous.response.header("x-instance"),
        response,
    }
}

async fn connect_securely(class: &Class, host: &str) -> (Wire, String) {
    let plain = class.proxy.connect_to(ListenerKind::Gateway { port: 443 }, CLIENT);
    let connector = TlsConnector::from(tls::for_any_server(tls::HTTP1));
    let stream = connector.connect(host.to_owned().try_into().unwrap(), plain.0).await.unwrap();

    let shown = pem::encode("CERTIFICATE", &stream.get_ref().1.peer_certificates().unwrap()[0]);
    let mut all = class.translation.plan.listeners.iter().flat_map(|listener| &listener.certificates);
    let origin = all.find(|credential| credential.chain == shown).map_or("backend", |it| &it.origin);
    (Wire::new(stream), origin.to_owned())
}

fn is_observed(class: &Class, exchanges: &[Exchange], observation: &str) -> bool {
    let pods: BTreeSet<&str> = exchanges.iter().map(|it| it.response.header("x-instance")).collect();
    let service_of = |pod: &&str| pod.split('-').next().unwrap_or_default().to_owned();
    let server_name = || class.backends.iter().find_map(Backend::server_name);

    exchanges.iter().all(|Exchange { response, certificate, seconds, is_same_pod, .. }| {
        let is_echo = response.body.windows(4).any(|end| end == b"\r\n\r\n");
        match observation.split_once(' ').unwrap_or((observation, "")) {
            ("by", services) => pods.iter().map(service_of).collect::<BTreeSet<_>>().iter().eq(services.split(' ')),
            ("pods", count) => pods.len().to_string() == count,
            ("some", status) => exchanges.iter().any(|it| it.response.target() == status),
            ("port", expected) => class.translation.plan.pools.iter().all(|pool| match &pool.source {
                InstanceSource::Name(_, port) => port.to_string() == expected,
                InstanceSource::Service(_, port) => port == expected,
            }),
            ("same-pod", _) => *is_same_pod,
            ("after", expected) => seconds.to_string() == expected,
            ("certificate", origin) => certificate == origin,
            ("tls", name) => server_name().as_deref() == Some(name),
            ("plain", _) => server_name().is_none(),
            ("body", start) => response.body.starts_with(start.as_bytes()),
            (">", rest) => is_echo && has(&response.echoed(), rest),
            ("auth>", rest) => class.auth.requests() > 0 && has(&class.auth.last_request(), rest),
            _ => has(response, observation),
        }
    })
}

fn has(message: &Message, observation: &str) -> bool {
    match observation.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [target] => message.target() == target,
        ["no", name] => message.headers(name).is_empty(),
        ["starts", start] => message.head.starts_with(start),
        [name, "=", value] => message.headers(name) == [value],
        [name, "has", part] => message.headers(name).iter().any(|value| value.contains(part)),
        [name, "lacks", part] => !message.header(name).is_empty() && !message.header(name).contains(part),
        _ => panic!("no observation: {observation}"),
    }
}

#[tokio::test(start_paused = true)]
async fn each_behaviour_of_ingress_nginx_is_the_same_or_reported() {
    let text = cases();
    let cases = parse(&text);
    let mut faults = Vec::new();
    for case in &cases {
        faults.extend(case.run().await.into_iter().map(|fault| format!("{}: {fault}", case.title)));
    }

    let same = cases.iter().filter(|case| case.said.is_none()).count();
    println!("{same} of {} behaviours are the same", cases.len());
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    for difference in GENERAL_DIFFERENCES {
        let has_case = cases.iter().any(|case| case.said.is_some_and(|phrase| difference.contains(phrase)));
        assert!(has_case, "no case shows that {difference}");
    }
}

#[tokio::test(start_paused = true)]
async fn annotation_is_called_the_same_only_if_a_case_has_it() {
    let text = cases();
    let names = text.lines().filter_map(|line| line.strip_prefix("# annotations: ")).flat_map(str::split_whitespace);
    let other_tests = [include_str!("client_certificates.rs"), include_str!("logins.rs")].concat();

    let mut uncovered = Vec::new();
    for name in names {
        let class = Class::plain(&[ingress("a.test/", &[(name, "true")])]);
        let verdict = class.verdict("a.test/");
        let is_unknown = verdict.warnings.contains(&IngressWarning::UnknownAnnotation(name.to_owned()));
        let has_case = text.contains(&format!("\n  {name}: ")) || other_tests.contains(&format!("\"{name}\""));
        if is_unknown || !has_case {
            uncovered.push(name);
        }
    }
    assert_eq!(uncovered, [""; 0]);
}
