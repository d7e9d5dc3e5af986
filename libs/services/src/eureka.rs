//! Eureka's requests and responses: instances by application, as XML or JSON, and registrations as JSON.
//!
//! An application is a service in upper-case letters. An instance is up while it gets connections.
//!
//! Clients fetch everything once and then ask for changes. The reply lists every instance as added, with the number of
//! instances in each status. If a client's own counts differ, as they do when an instance has gone, it fetches
//! everything again.

mod details;

use std::collections::BTreeMap;

use overlay_wire::service::{
    CheckProbe, CheckSpec, Health, Instance, Registration, SpecError, TimeSpan, is_service_name,
};
use serde_json::{Value, json};

use crate::catalogue::{Catalogue, CatalogueService, ServiceMember};
use crate::registrant::Registrant;

pub use details::secure_port;

/// The default time allowed between heartbeats.
const LEASE: TimeSpan = TimeSpan::from_secs(90);
/// The minimum time between the expiry of an instance's lease and its removal.
const MIN_DEREGISTER_AFTER: TimeSpan = TimeSpan::from_secs(60);

/// One instance of one application.
#[derive(Clone, Copy, Debug)]
pub struct EurekaInstance<'a> {
    service: &'a CatalogueService,
    member: &'a ServiceMember,
}

/// Which of an instance's virtual host names is asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VipKind {
    /// `vipAddress`.
    Plain,
    /// `secureVipAddress`.
    Secure,
}

/// The id of the check that heartbeats of an instance renew.
#[must_use]
pub fn heartbeat(id: &str) -> String {
    format!("eureka:{id}")
}

/// The service name for an application.
#[must_use]
pub fn service_name(app: &str) -> String {
    app.to_ascii_lowercase()
}

/// Every instance with a port, of one application or of all.
#[must_use]
pub fn instances<'a>(catalogue: &'a Catalogue, app: Option<&str>) -> Vec<EurekaInstance<'a>> {
    let name = app.map(service_name);
    let services = catalogue.services.values();
    let services = services.filter(|service| name.as_deref().is_none_or(|name| *service.name == *name));
    services.flat_map(|service| service.members.iter().map(move |member| EurekaInstance { service, member })).collect()
}

/// Every instance with a virtual host name. An instance may have several, separated by commas.
#[must_use]
pub fn at_vip<'a>(catalogue: &'a Catalogue, kind: VipKind, name: &str) -> Vec<EurekaInstance<'a>> {
    let [plain, secure] = details::VIPS;
    let field = if kind == VipKind::Plain { plain } else { secure };
    let mut all = instances(catalogue, None);
    all.retain(|it| {
        details::vip(&it.member.instance, field).split(',').any(|vip| vip.trim().eq_ignore_ascii_case(name))
    });
    all
}

/// Whether a client may set a key of metadata. Java's clients put the name of a class beside theirs, as `@class`.
#[must_use]
pub fn is_metadata_key(key: &str) -> bool {
    !key.starts_with('@') && !details::is_detail(key)
}

impl EurekaInstance<'_> {
    /// Its id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.member.instance.id
    }

    fn port(&self) -> u16 {
        let own = Some(self.member.instance.port).filter(|port| *port != 0);
        own.or_else(|| self.service.ports.first().map(|port| port.target())).unwrap_or(0)
    }

    fn metadata(&self) -> BTreeMap<&String, &String> {
        self.member.instance.meta.iter().filter(|(key, _)| !details::is_detail(key)).collect()
    }

    fn status(&self) -> &'static str {
        match self.member.health() {
            _ if self.member.instance.draining => "OUT_OF_SERVICE",
            Health::Critical => "DOWN",
            Health::Passing | Health::Warning => "UP",
        }
    }
}

/// How many instances are in each status, as clients count them.
fn sum(found: &[EurekaInstance<'_>]) -> String {
    let mut counts = BTreeMap::new();
    for it in found {
        *counts.entry(it.status()).or_insert(0) += 1;
    }
    counts.into_iter().map(|(status, count): (_, u32)| format!("{status}_{count}_")).collect()
}

/// Applications as XML.
#[must_use]
pub fn apps_xml(found: &[EurekaInstance<'_>]) -> String {
    let sum = sum(found);
    let mut text = format!("<applications><versions__delta>1</versions__delta><apps__hashcode>{sum}</apps__hashcode>");
    for app in found.chunk_by(|a, b| a.service.name == b.service.name) {
        text.push_str(&app_xml(app));
    }
    text + "</applications>"
}

/// One application as XML.
#[must_use]
pub fn app_xml(found: &[EurekaInstance<'_>]) -> String {
    let name = found.first().map(|it| it.service.name.to_ascii_uppercase()).unwrap_or_default();
    let all: String = found.iter().map(instance_xml).collect();
    format!("<application><name>{name}</name>{all}</application>")
}

/// One instance as XML.
#[must_use]
pub fn instance_xml(found: &EurekaInstance<'_>) -> String {
    let instance @ Instance { id, address, .. } = &found.member.instance;
    let (app, status) = (&found.service.name, found.status());
    let [(port, is_plain), (secure_port, is_secure)] = details::ports(instance, found.port());
    let texts: String =
        details::texts(instance).map(|(field, text)| format!("<{field}>{}</{field}>", escaped(&text))).collect();
    let mut text = format!(
        "<instance><instanceId>{id}</instanceId><hostName>{address}</hostName><app>{upper}</app><ipAddr>{address}</ipAddr>\
         <status>{status}</status><overriddenstatus>UNKNOWN</overriddenstatus><port enabled=\"{is_plain}\">{port}</port>\
         <securePort enabled=\"{is_secure}\">{secure_port}</securePort><countryId>1</countryId>\
         <dataCenterInfo class=\"com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo\"><name>MyOwn</name></dataCenterInfo>\
         {texts}<metadata>",
        id = escaped(id),
        upper = app.to_ascii_uppercase(),
    );
    // A key must be a valid element name.
    let is_name = |key: &str| {
        key.starts_with(|c: char| c.is_ascii_alphabetic())
            && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    };
    for (key, value) in found.metadata().into_iter().filter(|(key, _)| is_name(key)) {
        text.push_str(&format!("<{key}>{}</{key}>", escaped(value)));
    }
    text + "</metadata><actionType>ADDED</actionType></instance>"
}

/// Whether XML 1.0 (section 2.2) has no way to write a character.
#[must_use]
pub fn is_forbidden(character: char) -> bool {
    !matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// A text inside an element (XML 1.0, section 2.4). Records of other hosts may hold characters that XML forbids; they are left out.
fn escaped(text: &str) -> String {
    text.replace(is_forbidden, "")
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// Applications as JSON.
#[must_use]
pub fn apps_json(found: &[EurekaInstance<'_>]) -> Value {
    let apps: Vec<Value> = found
        .chunk_by(|a, b| a.service.name == b.service.name)
        .map(|app| app_json(app)["application"].take())
        .collect();
    json!({ "applications": { "versions__delta": "1", "apps__hashcode": sum(found), "application": apps } })
}

/// One application as JSON.
#[must_use]
pub fn app_json(found: &[EurekaInstance<'_>]) -> Value {
    let name = found.first().map(|it| it.service.name.to_ascii_uppercase()).unwrap_or_default();
    let all: Vec<Value> = found.iter().map(|it| instance_json(it)["instance"].take()).collect();
    json!({ "application": { "name": name, "instance": all } })
}

/// One instance as JSON.
#[must_use]
pub fn instance_json(found: &EurekaInstance<'_>) -> Value {
    let instance @ Instance { id, address, .. } = &found.member.instance;
    let [port, secure_port] = details::ports(instance, found.port())
        .map(|(port, is_enabled)| json!({ "$": port, "@enabled": is_enabled.to_string() }));
    let mut answer = json!({ "instance": {
        "instanceId": id,
        "hostName": address,
        "app": found.service.name.to_ascii_uppercase(),
        "ipAddr": address,
        "status": found.status(),
        "overriddenStatus": "UNKNOWN",
        "port": port,
        "securePort": secure_port,
        "countryId": 1,
        "dataCenterInfo": {
            "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
            "name": "MyOwn",
        },
        "metadata": found.metadata(),
        "actionType": "ADDED",
    }});
    for (field, text) in details::texts(instance) {
        answer["instance"][field] = text.into();
    }
    answer
}

/// Parses the registration of an application's instance. Its heartbeats become a check with a TTL.
///
/// # Errors
/// Names the first invalid field, as Eureka spells it.
pub fn registration(app: &str, bytes: &[u8], by: Registrant<'_>) -> Result<Registration, SpecError> {
    let refused = |field: &'static str, why: String| SpecError { field, why };
    let body: Value =
        serde_json::from_slice(bytes).map_err(|error| refused("body", format!("it is not valid JSON: {error}")))?;
    let instance = &body["instance"];
    let name = service_name(app);
    if !is_service_name(&name) {
        return Err(refused("app", SpecError::name(&name)));
    }
    let text = |field: &str| instance[field].as_str().unwrap_or_default();
    let written = [text("ipAddr"), text("hostName")].into_iter().find(|text| !text.is_empty());
    let written = written.ok_or_else(|| refused("ipAddr", "an address is expected".to_owned()))?;
    let mut registration = Registration::new(&name, by.address(written).map_err(|why| refused("ipAddr", why))?, 0);
    details::keep_ports(instance, &mut registration)?;
    let id = [text("instanceId"), text("hostName")].into_iter().find(|id| !id.is_empty());
    let id = id.ok_or_else(|| refused("instanceId", "an instance needs one".to_owned()))?.to_owned();
    let lease = number(&instance["leaseInfo"]["durationInSecs"]).filter(|secs| *secs > 0);
    let lease = lease.map_or(LEASE, |secs| TimeSpan::from_secs(u32::try_from(secs).unwrap_or(u32::MAX)));
    let is_up = ["", "UP"].contains(&text("status"));
    let check = CheckSpec {
        id: heartbeat(&id),
        name: "Heartbeat".to_owned(),
        initial: if is_up { Health::Passing } else { Health::Critical },
        deregister_after: lease.max(MIN_DEREGISTER_AFTER),
        ..CheckSpec::new(CheckProbe::Ttl(lease))
    };
    let meta = instance["metadata"].as_object().into_iter().flatten();
    let meta = meta.filter(|(key, _)| is_metadata_key(key));
    registration.meta.extend(meta.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))));
    (registration.id, registration.checks) = (id, vec![check]);
    Ok(details::keep_texts(instance, registration.complete()?))
}

/// Clients write numbers either as strings or as numbers.
fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::{instance, report};
    use crate::registrant::tests::H1;

    fn registration(app: &str, bytes: &[u8]) -> Result<Registration, SpecError> {
        super::registration(app, bytes, Registrant::Host(&H1::new()))
    }

    #[test]
    fn applications_are_told_in_both_forms() {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.instances[0].id = "a<b&c".to_owned();
        a.instances[0].meta = [("k".to_owned(), "<v>".to_owned()), ("no name".to_owned(), "x".to_owned())].into();
        a.instances.push(instance("db", "10.42.1.5", 5432, Health::Critical));
        let catalogue = Catalogue::new(&[a], &[], &Catalogue::default());
        let xml = apps_xml(&instances(&catalogue, None));
        for part in [
            "<applications><versions__delta>1</versions__delta><apps__hashcode>DOWN_1_UP_1_</apps__hashcode><application><name>DB</name>",
            "<port enabled=\"true\">8080</port>",
            "<instanceId>a&lt;b&amp;c</instanceId>",
            "<status>DOWN</status>",
            "<metadata><k>&lt;v&gt;</k></metadata>",
        ] {
            assert!(xml.contains(part), "{part} is not in {xml}");
        }
        let json = apps_json(&instances(&catalogue, Some("WEB")));
        let app = &json["applications"]["application"][0];
        assert_eq!((&app["name"], &app["instance"][0]["port"]["$"]), (&json!("WEB"), &json!(8080)));
        assert!(instances(&catalogue, Some("none")).is_empty());
    }

    #[test]
    fn registration_of_a_client_is_read() {
        let mut body = json!({ "instance": {
            "instanceId": "h:web:80", "hostName": "h", "app": "WEB", "ipAddr": "10.42.1.4", "status": "UP",
            "port": { "$": "80", "@enabled": "true" }, "leaseInfo": { "durationInSecs": 30 },
            "metadata": { "@class": "java.util.Collections$EmptyMap", "a": "b" },
        }});
        let read = registration("WEB", body.to_string().as_bytes()).unwrap();
        assert_eq!((read.service.as_str(), read.id.as_str(), read.port, read.meta.len()), ("web", "h:web:80", 80, 1));
        assert_eq!(
            (&read.checks[0].probe, read.checks[0].initial),
            (&CheckProbe::Ttl(TimeSpan::from_secs(30)), Health::Passing)
        );
        // An instance that vanished without deregistering is not listed forever.
        assert_eq!(read.checks[0].deregister_after, TimeSpan::from_secs(60));
        body["instance"]["leaseInfo"]["durationInSecs"] = json!(300);
        let long = registration("WEB", body.to_string().as_bytes()).unwrap();
        assert_eq!(long.checks[0].deregister_after, TimeSpan::from_secs(300));
        for (app, body, field) in [
            ("A_B", "{}", "app"),
            ("WEB", "[]", "ipAddr"),
            ("WEB", "{", "body"),
            ("WEB", r#"{"instance":{"ipAddr":"10.42.1.4"}}"#, "port"),
            ("WEB", r#"{"instance":{"ipAddr":"10.42.1.4","port":1}}"#, "instanceId"),
        ] {
            assert_eq!(registration(app, body.as_bytes()).unwrap_err().field, field, "{body}");
        }
    }

    #[test]
    fn characters_that_xml_forbids_are_left_out() {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.instances[0].meta = [("k".to_owned(), "a\u{fffe}é\u{ffff}\u{1f600}".to_owned())].into();
        assert_eq!(a.instances[0].check(), Ok(()), "records with them are still read");
        let catalogue = Catalogue::new(&[a], &[], &Catalogue::default());
        assert!(apps_xml(&instances(&catalogue, None)).contains("<k>aé\u{1f600}</k>"));
    }

    #[test]
    fn ports_come_back_as_they_were_registered() {
        for (plain, secure, listed) in
            [("true", "false", 80), ("true", "true", 80), ("false", "true", 443), ("false", "false", 80)]
        {
            let body = json!({ "instance": { "instanceId": "a", "ipAddr": "10.42.1.4",
                "port": { "$": 80, "@enabled": plain }, "securePort": { "$": 443, "@enabled": secure } }});
            let read = registration("WEB", body.to_string().as_bytes()).unwrap();
            assert_eq!(read.port, listed);
            let catalogue =
                Catalogue::new(&[report("a", vec![read.instance(|_| Health::Passing)])], &[], &Catalogue::default());
            let told = instance_json(&instances(&catalogue, None)[0]);
            for field in ["port", "securePort"] {
                assert_eq!(told["instance"][field], body["instance"][field]);
            }
            assert_eq!(told["instance"]["metadata"], json!({}));
        }
    }

    #[test]
    fn page_without_room_in_the_record_is_left_out() {
        let body = json!({ "instance": { "instanceId": "a", "hostName": "h", "ipAddr": "10.42.1.4", "port": 80,
            "healthCheckUrl": "http://h:81/up", "homePageUrl": format!("http://h/{}", "x".repeat(overlay_wire::service::MAX_TEXT_BYTES)) }});
        let read = registration("WEB", body.to_string().as_bytes()).unwrap();
        assert_eq!(read.meta, [("eureka.healthCheckUrl".to_owned(), "http://:81/up".to_owned())].into());
    }
}
