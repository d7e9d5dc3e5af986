//! Registrations as Consul's clients send them: JSON whose keys are written in any case, with underscores or without.
//!
//! Anything that cannot be done as requested is refused, naming the field, and never ignored: a check that does
//! something other than what its owner wrote is worse than none. Above all, scripts are refused, because anyone who may
//! register could then run programs.

use std::collections::BTreeMap;

use overlay_wire::service::{
    CheckProbe, CheckSpec, Health, MAX_CHECKS, Registration, SpecError, TimeSpan, is_service_name,
};
use serde_json::Value;

use super::ports::{self, ConsulPort};
use super::time;
use crate::registrant::{Registrant, quote_input};

/// Consul's default timeout for a check.
const TIMEOUT: TimeSpan = TimeSpan::from_secs(10);
/// The shortest time after which a critical instance is removed; a shorter one is raised, as Consul does.
const MIN_DEREGISTER_AFTER: TimeSpan = TimeSpan::from_secs(60);

/// The result that a client sends for a check with a TTL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckUpdate {
    /// The status.
    pub health: Health,
    /// Free text for people to read.
    pub output: String,
}

/// Reads the body of a registration.
///
/// # Errors
/// Names the first invalid field, as Consul spells it.
pub fn service(bytes: &[u8], by: Registrant<'_>) -> Result<Registration, SpecError> {
    read_service(JsonFields::parse(bytes)?, "Name", by, "")
}

/// Reads the body of a registration in the catalogue: the node it is for, and the service if it has one.
///
/// # Errors
/// As [`service`].
pub fn catalog(bytes: &[u8], by: Registrant<'_>) -> Result<(String, Option<Registration>), SpecError> {
    let mut fields = JsonFields::parse(bytes)?;
    let node = fields.text("Node")?;
    for field in ["Check", "Checks"] {
        fields.refuse(field, "checks are registered with their instance, at /v1/agent/service/register")?;
    }
    let node_address = fields.text("Address")?;
    let service =
        fields.object("Service")?.map(|inner| read_service(inner, "Service", by, &node_address)).transpose()?;
    // Consul's client in Go writes 0 where nobody chose a weight, and Consul takes that for 1.
    let service = service.map(|service| Registration { external: true, weight: service.weight.max(1), ..service });
    Ok((node, service))
}

/// Parses a deregistration from the catalogue: the node it is for, and the id of the instance.
///
/// # Errors
/// As [`service`].
pub fn catalog_end(bytes: &[u8]) -> Result<(String, String), SpecError> {
    let mut fields = JsonFields::parse(bytes)?;
    let (node, id) = (fields.text("Node")?, fields.text("ServiceID")?);
    if id.is_empty() {
        Err(refused("ServiceID", "only instances can be taken out of rotation: name one"))
    } else {
        Ok((node, id))
    }
}

/// Reads the body of a check that is registered by itself, with the id of its instance; without one it is a check of the host.
///
/// # Errors
/// As [`service`].
pub fn check(bytes: &[u8], by: Registrant<'_>) -> Result<(Option<String>, CheckSpec), SpecError> {
    let mut fields = JsonFields::parse(bytes)?;
    let instance = Some(fields.text("ServiceID")?).filter(|id| !id.is_empty());
    let mut spec =
        read_check(fields, by, "")?.ok_or_else(|| refused("TTL", "a check needs exactly one of HTTP, TCP and TTL"))?;
    if spec.id.is_empty() {
        spec.id.clone_from(&spec.name);
    }
    if spec.id.is_empty() {
        return Err(refused("Name", "a check needs a name"));
    }
    spec.check()?;
    Ok((instance, spec))
}

/// Reads the result that a client sends for a check with a TTL.
///
/// # Errors
/// As [`service`].
pub fn check_update(bytes: &[u8]) -> Result<CheckUpdate, SpecError> {
    let mut fields = JsonFields::parse(bytes)?;
    let health =
        fields.health("Status")?.ok_or_else(|| refused("Status", "it must be passing, warning or critical"))?;
    Ok(CheckUpdate { health, output: fields.text("Output")? })
}

/// Reads an instance. Its address defaults to that of its node.
fn read_service(
    mut fields: JsonFields,
    name_field: &'static str,
    by: Registrant<'_>,
    node_address: &str,
) -> Result<Registration, SpecError> {
    let name = fields.text(name_field)?;
    if !is_service_name(&name) {
        return Err(refused(name_field, SpecError::name(&name)));
    }
    for (field, why) in [
        ("Kind", "Connect proxies are not supported"),
        ("Proxy", "Connect proxies are not supported"),
        ("Connect", "Connect proxies are not supported"),
        ("SocketPath", "instances are reached over the network"),
    ] {
        fields.refuse(field, why)?;
    }
    for field in ["Namespace", "Partition"] {
        if !["", "default"].contains(&fields.text(field)?.as_str()) {
            return Err(refused(field, "there is only one: leave it out"));
        }
    }
    let written =
        Some(fields.text("Address")?).filter(|text| !text.is_empty()).unwrap_or_else(|| node_address.to_owned());
    let address = by.address(&written).map_err(|why| refused("Address", why))?;
    let mut registration = Registration::new(&name, address, fields.port()?);
    registration.id = fields.text("ID")?;
    registration.tags = fields.texts("Tags")?;
    registration.meta = fields.pairs("Meta")?;
    let named = fields.objects("Ports")?.into_iter().map(read_port).collect::<Result<Vec<_>, _>>()?;
    ports::keep(&named, &mut registration).map_err(|why| refused("Ports", why))?;
    if let Some(mut weights) = fields.object("Weights")? {
        let weight = weights.number("Passing")?.unwrap_or(1);
        registration.weight = u16::try_from(weight)
            .map_err(|_| refused("Weights", format!("{weight} is not a valid weight: it must be from 0 to 256")))?;
    }
    let mut checks: Vec<JsonFields> = fields.object("Check")?.into_iter().collect();
    checks.extend(fields.objects("Checks")?);
    if checks.len() > MAX_CHECKS {
        return Err(refused("Checks", format!("an instance has at most {MAX_CHECKS} checks")));
    }
    for check in checks {
        registration.checks.extend(read_check(check, by, &written)?);
    }
    registration.complete()
}

fn read_port(mut fields: JsonFields) -> Result<ConsulPort, SpecError> {
    let default = fields.take("Default") == Some(Value::Bool(true));
    Ok(ConsulPort { name: fields.text("Name")?, port: fields.port()?, default })
}

/// Reads one check, or none if it is empty. `instance` is the address of its instance as it was written.
fn read_check(mut fields: JsonFields, by: Registrant<'_>, instance: &str) -> Result<Option<CheckSpec>, SpecError> {
    for field in ["Script", "Args", "ScriptArgs", "DockerContainerID", "Shell"] {
        fields.refuse(field, "script checks are not supported: use HTTP, TCP or TTL")?;
    }
    for field in ["GRPC", "H2PING", "UDP", "OSService", "AliasNode", "AliasService"] {
        fields.refuse(field, "checks are HTTP, TCP or TTL")?;
    }
    for field in ["Header", "Body", "TLSServerName"] {
        fields.refuse(field, "an HTTP check sends only a plain GET request")?;
    }
    if !["", "GET"].contains(&fields.text("Method")?.as_str()) {
        return Err(refused("Method", "an HTTP check always uses GET"));
    }
    let (http, tcp, ttl) = (fields.text("HTTP")?, fields.text("TCP")?, fields.time("TTL")?);
    let interval = fields.time("Interval")?;
    let timeout = fields.time("Timeout")?.filter(|timeout| !timeout.is_zero());
    let probe = match (http.is_empty(), tcp.is_empty(), ttl) {
        (true, true, None) => return Ok(None),
        (false, true, None) => CheckProbe::Http(by.url(http, instance)),
        (true, false, None) => CheckProbe::Tcp(by.socket(&tcp, instance).map_err(|why| refused("TCP", why))?),
        (true, true, Some(ttl)) => CheckProbe::Ttl(ttl),
        (_, _, Some(_)) => return Err(refused("TTL", "a check is either active (HTTP, TCP) or passive (TTL)")),
        (false, false, None) => return Err(refused("TCP", "a check needs exactly one of HTTP, TCP and TTL")),
    };
    let mut spec = CheckSpec::new(probe);
    if !matches!(spec.probe, CheckProbe::Ttl(_)) {
        spec.interval = interval.ok_or_else(|| refused("Interval", "an HTTP or TCP check needs one"))?;
        spec.timeout = timeout.unwrap_or(TIMEOUT).min(spec.interval);
    }
    let streak = |number: Option<i64>| number.unwrap_or(0).clamp(1, i64::from(u8::MAX)) as u8;
    spec.fall = streak(fields.number("FailuresBeforeCritical")?);
    spec.rise = streak(fields.number("SuccessBeforePassing")?);
    spec.initial = fields.health("Status")?.unwrap_or_default();
    let timeout = fields.time("DeregisterCriticalServiceAfter")?.filter(|timeout| !timeout.is_zero());
    spec.deregister_after = timeout.map_or(TimeSpan::ZERO, |timeout| timeout.max(MIN_DEREGISTER_AFTER));
    spec.id = fields.text("CheckID")?;
    if spec.id.is_empty() {
        spec.id = fields.text("ID")?;
    }
    spec.name = fields.text("Name")?;
    spec.notes = fields.text("Notes")?;
    spec.check()?;
    Ok(Some(spec))
}

fn refused(field: &'static str, why: impl Into<String>) -> SpecError {
    SpecError { field, why: why.into() }
}

/// Normalises a key for comparison.
fn folded(key: &str) -> String {
    key.chars().filter(|c| *c != '_').map(|c| c.to_ascii_lowercase()).collect()
}

/// An object, by folded keys.
struct JsonFields(BTreeMap<String, Value>);

impl JsonFields {
    fn parse(bytes: &[u8]) -> Result<Self, SpecError> {
        match serde_json::from_slice(bytes) {
            Ok(value) => Self::of("body", value),
            Err(error) => Err(refused("body", format!("it is not valid JSON: {error}"))),
        }
    }

    fn of(field: &'static str, value: Value) -> Result<Self, SpecError> {
        let Value::Object(object) = value else { return Err(refused(field, "an object is expected")) };
        Ok(Self(object.into_iter().map(|(key, value)| (folded(&key), value)).collect()))
    }

    /// Removes a field and returns it; `null` counts as absent.
    fn take(&mut self, field: &str) -> Option<Value> {
        self.0.remove(&folded(field)).filter(|value| !value.is_null())
    }

    /// Refuses a field unless it is empty.
    fn refuse(&mut self, field: &'static str, why: &str) -> Result<(), SpecError> {
        let is_unset = match self.take(field) {
            None | Some(Value::Null | Value::Bool(false)) => true,
            Some(Value::String(text)) => text.is_empty(),
            Some(Value::Array(list)) => list.is_empty(),
            Some(Value::Object(object)) => object.is_empty(),
            Some(Value::Bool(true) | Value::Number(_)) => false,
        };
        if is_unset { Ok(()) } else { Err(refused(field, why)) }
    }

    fn text(&mut self, field: &'static str) -> Result<String, SpecError> {
        match self.take(field) {
            None => Ok(String::new()),
            Some(Value::String(text)) => Ok(text),
            Some(_) => Err(refused(field, "a string is expected")),
        }
    }

    fn number(&mut self, field: &'static str) -> Result<Option<i64>, SpecError> {
        let refuse = || refused(field, "a whole number is expected");
        self.take(field).map(|value| value.as_i64().ok_or_else(refuse)).transpose()
    }

    /// The field `Port`; 0 stands for none.
    fn port(&mut self) -> Result<u16, SpecError> {
        let port = self.number("Port")?.unwrap_or(0);
        u16::try_from(port)
            .map_err(|_| refused("Port", format!("{port} is not a port: it must be from 1 to 65535, or 0 for none")))
    }

    fn time(&mut self, field: &'static str) -> Result<Option<TimeSpan>, SpecError> {
        let Some(value) = self.take(field) else { return Ok(None) };
        let time = match &value {
            Value::String(text) if text.is_empty() => return Ok(None),
            Value::String(text) => time::duration(text),
            value => value.as_u64().map(std::time::Duration::from_nanos),
        };
        let refuse = || {
            let given = quote_input(&value.to_string());
            refused(field, format!("{given} is not a duration: write 10s or a number of nanoseconds, up to 49 days"))
        };
        time.and_then(time::span).map(Some).ok_or_else(refuse)
    }

    fn health(&mut self, field: &'static str) -> Result<Option<Health>, SpecError> {
        match self.text(field)?.as_str() {
            "" => Ok(None),
            "passing" => Ok(Some(Health::Passing)),
            "warning" => Ok(Some(Health::Warning)),
            "critical" => Ok(Some(Health::Critical)),
            other => Err(refused(field, format!("`{}` is not passing, warning or critical", quote_input(other)))),
        }
    }

    fn texts(&mut self, field: &'static str) -> Result<Vec<String>, SpecError> {
        let refuse = || refused(field, "a list of strings is expected");
        let list = match self.take(field) {
            None => return Ok(Vec::new()),
            Some(Value::Array(list)) => list,
            Some(_) => return Err(refuse()),
        };
        list.into_iter().map(|item| if let Value::String(text) = item { Ok(text) } else { Err(refuse()) }).collect()
    }

    fn pairs(&mut self, field: &'static str) -> Result<BTreeMap<String, String>, SpecError> {
        let refuse = || refused(field, "an object with string values is expected");
        let object = match self.take(field) {
            None => return Ok(BTreeMap::new()),
            Some(Value::Object(object)) => object,
            Some(_) => return Err(refuse()),
        };
        let pair = |(key, value)| if let Value::String(text) = value { Ok((key, text)) } else { Err(refuse()) };
        object.into_iter().map(pair).collect()
    }

    fn object(&mut self, field: &'static str) -> Result<Option<Self>, SpecError> {
        self.take(field).map(|value| Self::of(field, value)).transpose()
    }

    fn objects(&mut self, field: &'static str) -> Result<Vec<Self>, SpecError> {
        match self.take(field) {
            None => Ok(Vec::new()),
            Some(Value::Array(list)) => list.into_iter().map(|item| Self::of(field, item)).collect(),
            Some(_) => Err(refused(field, "a list of objects is expected")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::registrant::tests::H1;
    use std::net::IpAddr;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 42, 1, 1));

    fn service(bytes: &[u8]) -> Result<Registration, SpecError> {
        super::service(bytes, Registrant::Host(&H1::new()))
    }

    fn catalog(bytes: &[u8]) -> Result<(String, Option<Registration>), SpecError> {
        super::catalog(bytes, Registrant::Host(&H1::new()))
    }

    fn check(bytes: &[u8]) -> Result<(Option<String>, CheckSpec), SpecError> {
        super::check(bytes, Registrant::Host(&H1::new()))
    }

    fn field(body: &str) -> &'static str {
        service(body.as_bytes()).expect_err(body).field
    }

    #[test]
    fn bodies_of_known_clients_are_read() {
        // As py-consul writes it, and as programs in Go do.
        let python =
            br#"{"name": "web", "port": 80, "tags": ["a"], "check": {"http": "http://10.42.1.1:80/", "interval": "10s",
            "DeregisterCriticalServiceAfter": "1s", "tls_skip_verify": false}}"#;
        let python = service(python).unwrap();
        assert_eq!((python.id.as_str(), python.address, python.port), ("web", HERE, 80));
        let check = &python.checks[0];
        assert_eq!((check.id.as_str(), check.fall, check.rise), ("service:web", 1, 1));
        assert_eq!((check.timeout, check.deregister_after), (TimeSpan::from_secs(10), TimeSpan::from_secs(60)));
        let go = br#"{"ID":"fabio-1","Name":"fabio","Tags":[],"Port":9998,"Address":"10.42.1.9","Check":{"TTL":"30000000000ns"},
            "Checks":[{"HTTP":"http://10.42.1.9:9998/health","Interval":1000000000,"Timeout":"3s","SuccessBeforePassing":3}],
            "Weights":{"Passing":10,"Warning":1},"Connect":null,"Meta":{"A_b":"c"}}"#;
        let go = service(go).unwrap();
        assert_eq!((go.weight, go.meta["A_b"].as_str()), (10, "c"));
        assert_eq!(go.checks[0].probe, CheckProbe::Ttl(TimeSpan::from_secs(30)));
        assert_eq!((go.checks[1].timeout, go.checks[1].rise), (TimeSpan::from_secs(1), 3));
    }

    #[test]
    fn what_cannot_be_is_refused_with_its_field() {
        let long = format!(r#"{{"Name":"{}"}}"#, "a".repeat(64));
        for (body, expected) in [
            (r#"{"Port":80}"#, "Name"),
            (r#"{"Name":"a_b"}"#, "Name"),
            (r#"{"Name":"a.b"}"#, "Name"),
            (long.as_str(), "Name"),
            (r#"{"Name":"web","Port":-1}"#, "Port"),
            (r#"{"Name":"web","Ports":[{"Name":"a","Port":0}]}"#, "Ports"),
            (r#"{"Name":"web","Ports":[{"Name":"a,b","Port":1}]}"#, "Ports"),
            (r#"{"Name":"web","Ports":[{"Name":"a","Port":1},{"Name":"a","Port":2}]}"#, "Ports"),
            (r#"{"Name":"web","Port":2,"Ports":[{"Name":"a","Port":1}]}"#, "Ports"),
            (r#"{"Name":"web","Port":65536}"#, "Port"),
            (r#"{"Name":"web","Port":"x"}"#, "Port"),
            (r#"{"Name":"web","Address":"web.example"}"#, "Address"),
            (r#"{"Name":"web","Tags":"a"}"#, "Tags"),
            (r#"{"Name":"web","Meta":{"a":1}}"#, "Meta"),
            (r#"{"Name":"web","Kind":"connect-proxy"}"#, "Kind"),
            (r#"{"Name":"web","Namespace":"a"}"#, "Namespace"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/","Interval":"abc"}}"#, "Interval"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/","Interval":"-1s"}}"#, "Interval"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/","Interval":"0s"}}"#, "interval"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/"}}"#, "Interval"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/","Interval":"1s","TTL":"1s"}}"#, "TTL"),
            (r#"{"Name":"web","Check":{"HTTP":"http://a/","Interval":"1s","Header":{"a":["b"]}}}"#, "Header"),
            (r#"{"Name":"web","Check":{"Args":["sh"],"Interval":"1s"}}"#, "Args"),
            (r#"{"Name":"web","Check":{"Script":"id","Interval":"1s"}}"#, "Script"),
            (r#"{"Name":"web","Checks":[{"docker_container_id":"a","shell":"sh"}]}"#, "DockerContainerID"),
            (r#"{"Name":"web","Check":{"TCP":"web:80","Interval":"1s"}}"#, "TCP"),
            (r#"{"Name":"web","Check":[]}"#, "Check"),
            ("[]", "body"),
            (r#"{"Name":"#, "body"),
        ] {
            assert_eq!(field(body), expected, "{body}");
        }
        assert_eq!(service(b"{\"Name\":\"\xff\"}").unwrap_err().field, "body");
        let deep = "[".repeat(100_000);
        assert_eq!(field(&deep), "body");
    }

    #[test]
    fn checks_by_themselves_belong_to_an_instance_or_to_the_host() {
        let body = br#"{"Name":"alive","ServiceID":"web-1","TTL":"10s"}"#;
        let (instance, spec) = check(body).unwrap();
        assert_eq!((instance.as_deref(), spec.id.as_str()), (Some("web-1"), "alive"));
        assert_eq!(check(br#"{"Name":"alive","TTL":"10s"}"#).unwrap().0, None);
        assert_eq!(check(br#"{"Name":"alive","ServiceID":"a"}"#).unwrap_err().field, "TTL");
        let word = check_update(br#"{"Status":"warning","Output":"busy"}"#).unwrap();
        assert_eq!((word.health, word.output.as_str()), (Health::Warning, "busy"));
        assert_eq!(check_update(br#"{"Status":"fine"}"#).unwrap_err().field, "Status");
    }

    #[test]
    fn catalogue_takes_instances_outside() {
        let body =
            br#"{"Node":"h1","Address":"192.0.2.7","Service":{"Service":"db","Port":5432,"Address":"192.0.2.7"}}"#;
        let (node, service) = catalog(body).unwrap();
        let service = service.unwrap();
        assert_eq!((node.as_str(), service.external, service.port), ("h1", true, 5432));
        let go = br#"{"Node":"h1","Service":{"Service":"db","Port":5432,"Weights":{"Passing":0,"Warning":0}}}"#;
        assert_eq!(catalog(go).unwrap().1.unwrap().weight, 1, "it would get no connections");
    }
}
