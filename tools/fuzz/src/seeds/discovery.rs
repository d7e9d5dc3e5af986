//! Registrations as known clients of Consul and Eureka write them.

pub(super) fn consul() -> Vec<(&'static str, Vec<u8>)> {
    let texts = [
        (
            "python",
            r#"{"name":"web","port":80,"tags":["a"],"check":{"http":"http://10.42.1.1/","interval":"10s","timeout":"1s"}}"#,
        ),
        (
            "go",
            r#"{"ID":"web-1","Name":"web","Port":80,"Address":"10.42.1.9","Meta":{"a":"b"},"Weights":{"Passing":10,"Warning":1},
"Checks":[{"CheckID":"c","TTL":"30s","Status":"passing"},{"TCP":"10.42.1.9:80","Interval":1000000000,"FailuresBeforeCritical":3}]}"#,
        ),
        ("check", r#"{"Name":"alive","ServiceID":"web-1","TTL":"1m30s","DeregisterCriticalServiceAfter":"90m"}"#),
        ("told", r#"{"Status":"warning","Output":"busy"}"#),
        (
            "catalog",
            r#"{"Node":"h1","Address":"192.0.2.7","Service":{"Service":"db","Port":5432,"Address":"192.0.2.7"}}"#,
        ),
        ("end", r#"{"Node":"h1","ServiceID":"db"}"#),
        ("time", "1h2m3.5s"),
    ];
    texts.into_iter().map(|(name, text)| (name, text.as_bytes().to_vec())).collect()
}

pub(super) fn eureka() -> Vec<(&'static str, Vec<u8>)> {
    let text = r#"WEB
{"instance":{"instanceId":"h:web:80","hostName":"h","app":"WEB","ipAddr":"10.42.1.4","status":"UP","port":{"$":80,"@enabled":"true"},
"leaseInfo":{"durationInSecs":30},"metadata":{"@class":"a","b":"c"}}}"#;
    vec![("instance", text.as_bytes().to_vec())]
}
