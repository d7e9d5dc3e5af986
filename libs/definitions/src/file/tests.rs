//! Round trips, errors, limits and secrets.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::{Definition, DefinitionId, DefinitionKind, DefinitionSet};
use overlay_routes::ValidationError;
use overlay_routes::printable::steers_terminal;

const EXAMPLE: &str = include_str!("../../../../examples/cluster.toml");

fn read_with(text: &str, active: &DefinitionSet, environment: &[(&str, &str)]) -> ClusterFile {
    let environment = environment.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    ClusterFile::parse(text, SecretSources { environment: &environment, in_force: Some(active) })
}

fn parse(text: &str) -> Result<DefinitionSet, Vec<ValidationError>> {
    let file = ClusterFile::parse_site_file(text);
    if file.mistakes.is_empty() {
        Ok(file.definitions)
    } else {
        Err(file.mistakes.into_iter().map(ValidationError::from).collect())
    }
}

fn export(definitions: &DefinitionSet) -> ExportedFile {
    super::export(definitions, &[])
}

fn typed<const N: usize>(texts: [(DefinitionId, String); N]) -> DefinitionSet {
    texts.into_iter().map(|(key, text)| (key.clone(), Definition::parse(&key, &text).unwrap())).collect()
}

fn read(text: &str) -> ClusterFile {
    read_with(text, &DefinitionSet::new(), &[])
}

#[track_caller]
fn valid(file: ClusterFile) -> DefinitionSet {
    assert_eq!(file.mistakes, []);
    file.definitions
}

#[track_caller]
fn only_error(file: ClusterFile) -> String {
    assert_eq!(file.mistakes.len(), 1, "{:#?}", file.mistakes);
    file.mistakes[0].fault.why.clone()
}

/// Asserts that each line with `#!` has one error, and that there are no others.
#[track_caller]
fn assert_marked_lines_are_named(text: &str) {
    let marked: Vec<usize> =
        text.lines().zip(1..).filter(|(line, _)| line.contains("#!")).map(|(_, number)| number).collect();
    let errors = read(text).mistakes;
    let named: Vec<usize> = errors.iter().map(|error| error.line.unwrap()).collect();
    assert_eq!(named, marked, "{errors:?}");
}

#[test]
fn crowd_of_inline_values_is_refused_before_parsing() {
    for items in ["{},".repeat(600_000), "1,".repeat(3_000_000)] {
        assert!(only_error(read(&format!("a = [{items}]"))).contains("than a cluster can store"));
    }
}

#[test]
fn example_is_valid_and_survives_being_written_out() {
    let example = include_str!("../../../../examples/sites.toml");
    let definitions = parse(example).unwrap();
    assert!(definitions.len() > 3);
    assert_eq!(parse(&emit(&definitions)).as_ref(), Ok(&definitions));
    assert_eq!(parse(&format!("\u{feff}{}", example.replace('\n', "\r\n"))), Ok(definitions));
}

#[test]
fn every_faulty_definition_is_named() {
    let text = "[site.shop.example.com]\nto = 'a'\n[site.'A.com']\nto = 'a'\n\
                [site.'a.com']\nto = 'a'\n[allow.'*.b.com']\n[sites]";
    let faults: Vec<String> = parse(text).unwrap_err().iter().map(ToString::to_string).collect();
    for expected in ["in quotes", "this name twice", "allow.\"*.b.com\".hosts", "sites: the tables"] {
        assert!(faults.iter().any(|fault| fault.contains(expected)), "{expected}: {faults:#?}");
    }
    assert_eq!(parse("\n\nto = ").unwrap_err()[0].key, "line 3");
}

#[test]
fn cluster_example_has_every_kind_and_survives_an_export() {
    let definitions = valid(read(EXAMPLE));
    for kind in DefinitionKind::ALL.into_iter().chain([DefinitionKind::HOST]) {
        assert!(definitions.keys().any(|key| key.kind == kind), "{kind:?}");
    }

    let text = export(&definitions).text;
    assert!(
        text.contains("[service_definition.shop]\ndrain = \"1m\"\nlb = \"least_conn\"\nports = [\"80:8080\"]\n\n"),
        "{text}"
    );
    assert_eq!(valid(read(&text)), definitions);
}

#[test]
fn table_that_only_seems_to_define_a_service_gets_a_warning() {
    let key = DefinitionId::new(DefinitionKind::SERVICE_RULES, "cache");
    for (text, is_doubtful) in [
        ("[service.cache]\nports = [6379]", true),
        ("[service.cache]", true),
        ("[service.cache]\nports = [80]\ntimeout = '5s'", false),
        ("[mesh_service.cache]\nports = [6379]", false),
    ] {
        let file = read(text);
        assert_eq!(file.doubt(&key).is_some(), is_doubtful, "{text}");
        assert!(valid(file).contains_key(&key));
    }
    assert!(only_error(read("[service.cache]\n[mesh_service.cache]")).contains("twice"));
}

#[test]
fn export_names_what_is_on_trial_and_means_the_same() {
    let definitions = valid(read(EXAMPLE));
    let text = super::export(&definitions, &[DefinitionId::new(DefinitionKind::NETWORK, "front")]).text;

    assert!(text.contains("# On trial, and not confirmed: the network front\n"), "{text}");
    assert_eq!(valid(read(&text)), definitions);
}

#[test]
fn crowd_of_ports_is_refused_by_its_number() {
    let text = format!("[service_definition.a]\nports = [{}]", "1,".repeat(20_000));
    assert!(only_error(read(&text)).contains("20000 ports"));
}

#[test]
fn site_file_means_the_same_as_a_cluster_file() {
    let text = format!(
        "{}\n[service.api]\nrequest_headers.set.secret = 'a'\n",
        include_str!("../../../../examples/sites.toml")
    );
    assert!(valid(read(&text)).values().eq(parse(&text).unwrap().values()));
    assert!(parse(EXAMPLE).unwrap_err()[0].why.contains("`overlayctl apply`"));
}

#[test]
fn export_that_is_cut_off_anywhere_is_refused() {
    for definitions in [DefinitionSet::new(), valid(read(EXAMPLE))] {
        let text = export(&definitions).text;
        assert_eq!(valid(read(&text)), definitions);

        for length in 0..text.trim_end().len() {
            only_error(read(&text[..length]));
        }
    }
}

#[test]
fn files_from_windows_mean_the_same() {
    let definitions = valid(read(EXAMPLE));
    let text = format!("\u{feff}{}", export(&definitions).text.replace('\n', "\r\n"));
    let little_endian = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian = text.encode_utf16().flat_map(u16::to_be_bytes).collect();

    for bytes in [little_endian, big_endian, text.into_bytes()] {
        assert_eq!(valid(read(&decode(bytes).unwrap())), definitions);
    }
    assert_eq!(decode(b"\n# caf\xe9\n".to_vec()).unwrap_err().key, "line 2");
}

#[test]
fn every_mistake_of_a_site_is_named_once_with_its_line() {
    assert_marked_lines_are_named(
        r#"
        [site."a.test"]
        to = "Upper" #!
        compres = true #!
        basic_auth = "ann:plain" #!
        rate_limit.rate = "fast" #!
        retry.attempts = 9 #!
        sources = [
            "x", #!
            "y", #!
            "10.0.0.0/8",
        ]
        [[site."a.test".rule]]
        path = "/fine"
        basic_auth = false
        [[site."a.test".rule]]
        regex = "(" #!
        timeout = "0s" #!
        query."a.b" = 1 #!
        [site."a.test".rule.jwt]
        issuer = 1 #!
        audience = "a"
        [site."b.test"] #!
        timeout = "0s" #!
        [site."no name"] #!
        to = 1 #!
        [proxy.edge]
        hosts = [] #!
        https_port = 0 #!
        [service.api]
        lb = "rr" #!
        [[service.api.rule]]
        cache = true #!
        [[service.api.rule]]
        path = "relative" #!
        "#,
    );
}

#[test]
fn every_mistake_of_the_other_kinds_is_named_once_with_its_line() {
    assert_marked_lines_are_named(
        r#"
        [policy]
        rule = 1 #!
        rules = """
        alow any from any to any #!
        default deny

        deny tcp/99999 from any to any #!
        default open #!
        """
        [host.h1]
        subnets = ["10.42.0.0/24", "10.42.1.0/24"] #!
        [network.default] #!
        [network.front]
        mode = "switch" #!
        pool = "10.0.0.1/8" #!
        [service_definition.web]
        ports = ["80:"] #!
        affinity = "soon" #!
        limits.most = 1 #!
        panic_threshold = 101 #!
        [public.web]
        address = "127.0.0.1" #!
        hosts = ["no name"] #!
        [egress.mail]
        address = "x" #!
        via = [] #!
        labels = { "a b" = "c" } #!
        [[grant]]
        prefix = "x" #!
        member = "" #!
        [sites] #!
        "#,
    );
}

#[test]
fn every_syntax_error_is_named_with_its_line() {
    assert_marked_lines_are_named("[site.a]\nto = web #!\n[site.b]\nto = 'a'\nto = 'b' #!\n[site.c #!\n");
}

#[test]
fn thousands_of_mistakes_are_all_named() {
    let sites: String = (0..2000).map(|number| format!("[site.s{number}]\nto = 1 #!\n")).collect();
    let rules = "[[site.many.rule]]\nto = 1 #!\n".repeat(2000);
    assert_marked_lines_are_named(&(sites + &rules));
}

#[test]
fn input_beyond_the_limits_is_refused_before_its_tables_are_checked() {
    let many: String = (0..=16_384).map(|number| format!("[site.s{number}]\n")).collect();
    assert!(parse(&many).unwrap_err()[0].why.contains("can store at most 16384"));

    let deep = format!("a = {}{}", "[".repeat(40), "]".repeat(40));
    let large = format!("[site.a]\nto = '{}'", "a".repeat(4 << 20));
    for (text, expected) in [(many.repeat(10), "tables"), (deep, "nested"), (large, "can store at most 4194304")] {
        assert!(only_error(read(&text)).contains(expected), "{expected}");
    }
}

#[test]
fn long_name_with_many_rules_makes_no_huge_file() {
    let name = vec!["a".repeat(60); 4].join(".");
    let text = json!({ "to": "a", "rule": vec![json!({}); 1000] }).to_string();
    let definitions = typed([(DefinitionId::new(DefinitionKind::SITE, name), text)]);

    let text = export(&definitions).text;
    assert!(text.len() < 5000);
    assert_eq!(valid(read(&text)), definitions);
}

#[test]
fn secrets_stay_out_of_the_export_and_in_force() {
    let active = valid(read(
        r#"
        [mesh]
        otlp = "https://traces.test/v1?apiKey=hunter2"
        [site.a]
        to = "a"
        forward_auth = { to = "a", path = "/check?token=hunter2" }
        request_headers.set = { Authorization = "hunter2", x-api-code = "hunter2", x-blank = "" }
        request_headers.add = { x-b = "hunter2" }
        response_headers.add = { set-cookie = "id=hunter2", x-tier = "public" }
        rule = [
            { header.x-api-key.regex = "hunter2|other" },
            { query.password = "hunter2", request_headers.set.x-c = "hunter2" },
            { header = { x-a = "Bearer hunter2", x-b = "db://ann:hunter2@db/", x-c = "hunter2hunter2hunter2" } },
        ]
        "#,
    ));

    let text = export(&active).text;
    assert!(!text.contains("hunter2") && text.contains("public"), "{text}");
    assert_eq!(valid(read_with(&text, &active, &[])), active);
    assert_eq!(read(&text).mistakes.len(), 12);
}

#[test]
fn removing_one_of_several_alike_rules_keeps_the_secrets_of_the_others() {
    let site = |keys: &[&str]| {
        let rules: String =
            keys.iter().map(|key| format!("[[site.a.rule]]\nto = 'a'\nheader.x-key = '{key}'\n")).collect();
        valid(read(&rules))
    };
    let before = site(&["one", "two", "three"]);
    let after = site(&["two", "three"]);

    let text = export(&before).text;
    let edited = text.split("\n\n").filter(|table| !table.contains("1_OF_3")).collect::<Vec<_>>().join("\n\n");
    assert_eq!(valid(read_with(&edited, &before, &[])), after);
    assert_eq!(valid(read_with(&edited, &after, &[])), after);
}

#[test]
fn variable_gives_a_secret_only_where_it_stays_hidden() {
    let apply = |header: &str, variable: &str, value: &str| {
        let text = format!("[site.a]\nto = 'a'\nresponse_headers.set.{header}.secret = '{variable}'");
        read_with(&text, &DefinitionSet::new(), &[(variable, value)])
    };

    assert!(
        valid(apply("x-key", "OVERLAY_SECRET_A", "hunter2")).values().all(|site| site.to_text().contains("hunter2"))
    );
    assert!(only_error(apply("x-key", "HOME", "hunter2")).contains(SECRET_PREFIX));
    assert!(only_error(apply("x-key", "OVERLAY_SECRET_A", "")).contains("empty"));
    assert!(only_error(apply("x-tier", "OVERLAY_SECRET_A", "hunter2")).contains("would not hide"));
    assert!(!only_error(apply("x-key", "OVERLAY_SECRET_A", "hunter2\n")).contains("hunter2"));
}

const AWKWARD: &str = "[\\x00-\\x1f\\x7f\u{85}\u{200f}\u{202e}\u{2028}\u{feff}]|[\"'\\\\\\[.#= \r\n]|\\PC|key";

fn awkward_text() -> impl Strategy<Value = String> {
    prop::collection::vec(AWKWARD, 0..8).prop_map(|fragments| fragments.concat())
}

proptest! {
    #[test]
    fn any_percentage_is_exported_alike_by_a_rebuilt_cluster(percent in 0.0..100.0) {
        let exported = export(&valid(read(&format!("mesh.sample_percent = {percent}")))).text;
        prop_assert_eq!(export(&valid(read(&exported))).text, exported);
    }

    #[test]
    fn any_text_and_number_survives_an_export(
        query in prop::collection::btree_map(awkward_text(), awkward_text(), 0..4),
        comment in "[ -~\u{200f}\u{202e}\u{1b}]{0,20}",
        bytes_per_sec in 1..=u64::MAX,
        port in 1..4_u16,
        target in 0..4_u16,
        hundredths in 0..=10_000,
    ) {
        let mirror = json!({ "to": "b", "percent": f64::from(hundredths) / 100.0 });
        let site = json!({ "to": "a", "mirror": mirror, "rule": [{ "query": query }] }).to_string();
        let port = json!({ "name": "", "port": port, "target": target, "proto": "udp" });
        let service = json!({ "limits": { "bytes_per_sec": bytes_per_sec }, "ports": [port] }).to_string();
        let definitions = typed([
            (DefinitionId::new(DefinitionKind::POLICY, ""), format!("default deny\n# {comment}")),
            (DefinitionId::new(DefinitionKind::SERVICE, "web"), service),
            (DefinitionId::new(DefinitionKind::SITE, "*.test"), site.clone()),
        ]);

        let text = export(&definitions).text;
        prop_assert!(!text.replace('\n', "").contains(steers_terminal));
        prop_assert_eq!(valid(read_with(&text, &definitions, &[])), definitions);

        let sites = typed([(DefinitionId::new(DefinitionKind::SITE, "a"), site)]);
        prop_assert_eq!(parse(&emit(&sites)), Ok(sites));
    }
}
