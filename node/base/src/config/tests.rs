use std::path::PathBuf;

use super::*;

/// Writes `text` to a temporary file. Returns the directory guard and the file's path.
fn temp_config_file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("node.toml");
    fs::write(&path, text).expect("failed to write the config file");
    (dir, path)
}

fn load(text: &str, environment: &[(&str, &str)], flags: &[&str]) -> Result<Config, Error> {
    let (_dir, path) = temp_config_file(text);
    Config::load(
        Some(&path),
        environment
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned())),
        flags.iter().map(|&flag| flag.to_owned()),
    )
}

fn load_error(text: &str, environment: &[(&str, &str)], flags: &[&str]) -> String {
    load(text, environment, flags)
        .expect_err("the config should be rejected")
        .to_string()
}

#[test]
fn defaults_are_valid() {
    let config = Config::load(None, [], []).expect("the defaults should be valid");
    assert_eq!(config, Config::default());
    assert_eq!(config.listen.client.to_string(), "127.0.0.1:7400");
    assert_eq!(config.bootstrap_nodes(), ["127.0.0.1:7500"]);
}

#[test]
fn later_sources_override_earlier_ones() {
    let text = "name = \"file\"\n[queue]\nentries_max = 60\nttl_max_ms = 400\nbody_bytes_max = 500";
    let environment = [
        ("ROOST_QUEUE__ENTRIES_MAX", "70"),
        ("ROOST_QUEUE__TTL_MAX_MS", "401"),
        ("ROOST__NAME", "variable"),
    ];
    let config =
        load(text, &environment, &["queue.entries_max=80"]).expect("the config should be valid");
    assert_eq!(config.queue.entries_max, 80, "flag");
    assert_eq!(config.queue.ttl_max_ms, 401, "environment");
    assert_eq!(config.queue.body_bytes_max, 500, "file");
    assert_eq!(config.queue.sender_ids_max, 1_000_000, "default");
    assert_eq!(config.name, "variable");
}

#[test]
fn values_are_parsed_by_setting_type() {
    let nodes = "127.0.0.1:7500, b:7500,c:7500";
    let environment = [
        ("ROOST_CLUSTER__TOKENS", "12345, new"),
        ("ROOST_CLUSTER__INITIAL_NODES", nodes),
        ("ROOST__EXIT_WITH_STDIN", "true"),
        ("ROOST_LOG__FORMAT", "json"),
    ];
    let config = load("", &environment, &[]).expect("the config should be valid");
    let tokens: Vec<&str> = config.cluster.tokens.iter().map(Token::reveal).collect();
    assert_eq!(tokens, ["12345", "new"]);
    assert_eq!(
        config.cluster.initial_nodes,
        ["127.0.0.1:7500", "b:7500", "c:7500"]
    );
    assert!(config.exit_with_stdin);
    assert_eq!(config.log.format, LogFormat::Json);
}

#[test]
fn ignores_unrelated_variables() {
    let environment = [
        ("ROOST_SERVER", "http://a"),
        ("ROOST_BIN", "/bin/roost"),
        ("ROOST_PORT_7400_TCP", "tcp://10.0.0.1:7400"),
        ("RAFT__ELECTION_TIMEOUT_MS", "9"),
    ];
    assert_eq!(
        load("", &environment, &[]).expect("the config should be valid"),
        Config::default()
    );
}

/// Regression: `ROOST_DATA_DIR` was silently ignored, so the node stored its data in its working
/// directory.
#[test]
fn rejects_variable_with_wrong_underscores() {
    for correct_name in variable_names(&defaults()) {
        let misspelled_name = format!(
            "ROOST_{}",
            correct_name["ROOST_".len()..].replace("__", "_")
        );
        let misspelled_name = misspelled_name.replace("ROOST__", "ROOST_");
        let error = load_error("", &[(&misspelled_name, "1")], &[]);
        assert_eq!(
            error,
            format!("unknown variable {misspelled_name}: the correct name is {correct_name}")
        );
    }
    let error = load_error("", &[("ROOST__RAFT__ELECTION_TIMEOUT_MS", "100")], &[]);
    assert!(
        error.ends_with("is ROOST_RAFT__ELECTION_TIMEOUT_MS"),
        "{error}"
    );
}

#[test]
fn lists_accept_toml_or_comma_syntax() {
    let parse_nodes = |text: &str| {
        let token = ("ROOST_CLUSTER__TOKENS", "a");
        let config = load("", &[("ROOST_CLUSTER__INITIAL_NODES", text), token], &[]);
        config.map(|config| config.cluster.initial_nodes)
    };
    let nodes = ["127.0.0.1:7500", "[::1]:7500", "c:7500"];
    for text in [
        "127.0.0.1:7500, [::1]:7500,c:7500",
        r#"["127.0.0.1:7500", "[::1]:7500", "c:7500"]"#,
        " ['127.0.0.1:7500','[::1]:7500','c:7500'] ",
    ] {
        assert_eq!(parse_nodes(text).expect(text), nodes);
    }
    assert!(
        parse_nodes("[]")
            .expect("an empty list should be valid")
            .is_empty()
    );
    for text in ["[127.0.0.1:7500]", "[7500]", r#"["127.0.0.1:7500"], []"#] {
        let error = parse_nodes(text).expect_err(text).to_string();
        assert!(
            error.contains(r#"a list such as a,b or ["a", "b"]"#),
            "{error}"
        );
    }
}

#[test]
fn error_mentions_unknown_key() {
    for (text, key) in [
        ("[raft]\nheart_beat = 1", "heart_beat"),
        ("[rafts]\nelection_timeout_ms = 1", "rafts"),
        ("colour = 1", "colour"),
    ] {
        let error = load_error(text, &[], &[]);
        assert!(
            error.contains(key) && error.contains("node.toml"),
            "{error}"
        );
        assert!(!error.contains('\n'), "expected a single line: {error}");
    }
    let error = load_error("", &[("ROOST_RAFT__HEART_BEAT", "1")], &[]);
    assert!(
        error.contains("ROOST_RAFT__HEART_BEAT") && error.contains("raft.heart_beat"),
        "{error}"
    );
    let error = load_error("", &[], &["raft.x.y=1"]);
    assert!(error.contains("raft.x.y"), "{error}");
    assert!(matches!(
        load("", &[], &["raft"]),
        Err(Error::MalformedFlag)
    ));
}

#[test]
fn error_mentions_expected_type() {
    let error = load_error("[raft]\nelection_timeout_ms = \"50\"", &[], &[]);
    assert!(
        error.contains("election_timeout_ms = \"50\"") && error.contains("line 2"),
        "{error}"
    );
    let error = load_error("", &[("ROOST_RAFT__ELECTION_TIMEOUT_MS", "fast")], &[]);
    assert!(
        error.contains("raft.election_timeout_ms must be an integer"),
        "{error}"
    );
    let error = load_error("", &[("ROOST__INSECURE", "yes")], &[]);
    assert!(error.contains("true or false"), "{error}");
    let error = load_error("", &[("ROOST__RAFT", "1")], &[]);
    assert!(error.contains("section"), "{error}");
    let error = load_error("", &[], &["listen.client=here"]);
    assert!(error.contains("socket address"), "{error}");
}

#[test]
fn rejects_invalid_values() {
    for (text, expected) in [
        (
            "[cluster]\nshards = 33",
            "cluster.shards must be a power of two",
        ),
        (
            "[cluster]\nshards = 131072",
            "cluster.shards = 131072 is out of range",
        ),
        (
            "[cluster]\nreplication_factor = 9",
            "cluster.replication_factor = 9 is out of range",
        ),
        (
            "[cluster]\ninitial_nodes = [\"a\"]",
            "must be a list of host:port",
        ),
        (
            "[queue]\nbody_bytes_max = 2097152",
            "queue.body_bytes_max = 2097152 is out of range",
        ),
        ("name = \"\"", "name must be"),
        ("data_dir = \"\"", "data_dir is empty"),
    ] {
        let error = load_error(text, &[], &[]);
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn non_loopback_listeners_require_tls_or_opt_in() {
    let exposed_config = "[listen]\nclient = \"0.0.0.0:7400\"";
    assert!(load_error(exposed_config, &[], &[]).contains("insecure = true"));
    let config = load(exposed_config, &[("ROOST__INSECURE", "true")], &[])
        .expect("the config should be valid");
    assert_eq!(
        config.advertised_client(),
        "",
        "an unspecified address must not be advertised"
    );
    let error = load_error("[listen]\npeer = \"0.0.0.0:7500\"", &[], &[]);
    assert!(error.contains("advertise.peer must be set"), "{error}");
    let config = load(
        exposed_config,
        &[],
        &["insecure=true", "advertise.client=roost.example:7400"],
    )
    .expect("the config should be valid");
    assert_eq!(config.advertised_client(), "roost.example:7400");
    assert_eq!(config.advertised_peer(), "127.0.0.1:7500");
    assert_eq!(config.plaintext_listener(), Some(config.listen.client));
    let tls = "[tls]\ncertificate = \"tls.crt\"\nkey = \"tls.key\"\n";
    let config = load(&format!("{tls}{exposed_config}"), &[], &[])
        .expect("a config with TLS should be valid");
    assert_eq!(config.plaintext_listener(), None);
    assert!(load_error("[tls]\nkey = \"a\"", &[], &[]).contains("together"));
    load("[listen]\nhttp = \"0.0.0.0:7600\"", &[], &[])
        .expect("the health and metrics port should not require TLS");
    let error = load_error("[listen]\nadmin = \"0.0.0.0:7650\"", &[], &[]);
    assert!(error.contains("listen.admin must be a loopback"), "{error}");
}

/// Any host that can reach the peer port can try to guess a token.
#[test]
fn non_loopback_peers_require_strong_token() {
    let exposed_config = "[listen]\npeer = \"10.0.0.1:7500\"";
    let error = load_error(exposed_config, &[], &[]);
    assert!(error.contains("cluster.tokens is empty"), "{error}");
    let strong_token = Token::generate();
    let strong_token = strong_token.reveal();
    load(
        exposed_config,
        &[],
        &[&format!("cluster.tokens={strong_token}")],
    )
    .expect("the config should be valid");
    let error = load_error(
        exposed_config,
        &[],
        &[&format!("cluster.tokens={strong_token},secret")],
    );
    assert!(error.contains("weak"), "{error}");

    let nodes = "cluster.initial_nodes=127.0.0.1:7500,127.0.0.1:7501,127.0.0.1:7502";
    let error = load_error("", &[], &[nodes]);
    assert!(error.contains("cluster.tokens is empty"), "{error}");
    load("", &[], &[nodes, "cluster.tokens=secret"])
        .expect("a weak token should be accepted on loopback");
    assert!(load_error("[cluster]\ntokens = [\"\"]", &[], &[]).contains("empty token"));
}

#[test]
fn sms_provider_requires_complete_settings() {
    let webhook = ["sms.provider=webhook", "sms.secret_file=sms.secret"];
    let load_with = |flags: &[&str]| load("", &[], &[&webhook, flags].concat());
    let config = load_with(&["sms.url=http://127.0.0.1:8080/", "sms.countries=49,43"])
        .expect("the config should be valid");
    assert!(config.sms.allows("+4915100000001") && !config.sms.allows("+33612345678"));
    assert!(
        !Sms::default().allows("+4915100000001"),
        "sign-up is disabled by default"
    );
    let https = "sms.url=https://sms.example/send";
    for (flags, expected) in [
        (vec!["sms.url="], "sms.url must be a URL"),
        (vec!["sms.url=http://sms.example/"], "without encryption"),
        (vec![https, "sms.secret_file="], "sms.secret_file is empty"),
        (vec![https, "sms.countries=+49"], "without +"),
        (vec!["sms.provider=twilio"], "sms.account must be"),
        (vec!["sms.provider=pigeon"], "twilio"),
    ] {
        let error = load_with(&flags).expect_err(expected).to_string();
        assert!(error.contains(expected), "{flags:?}: {error}");
    }
    load_with(&["sms.provider=twilio", "sms.account=AC1", "sms.sender=Roost"])
        .expect("the config should be valid");
}

#[test]
fn only_a_relay_requires_a_secret() {
    load("", &[], &["calls.urls=stun:a.example"]).expect("STUN has no credentials");
    let error = load_error("", &[], &["calls.urls=stun:a.example,turn:a.example"]);
    assert!(error.contains("calls.secret_file is empty"), "{error}");
    let error = load_error("", &[], &["calls.urls=turn://a.example"]);
    assert!(error.contains("calls.urls must be URLs"), "{error}");
}

#[test]
fn dump_round_trips() {
    let text = "[cluster]\ntokens = [\"secret-word\"]\nshards = 4\n[log]\nformat = \"json\"";
    let config = load(text, &[], &[]).expect("the config should be valid");
    assert_eq!(
        load(&config.dump(), &[], &[]).expect("the dumped config should load"),
        config
    );
    assert!(
        !format!("{config:?}").contains("secret-word"),
        "debug output must not contain secrets"
    );
}

#[test]
fn error_mentions_missing_file() {
    let error = Config::load(Some(Path::new("/nowhere/node.toml")), [], []);
    let error = error
        .expect_err("a missing file should be an error")
        .to_string();
    assert!(error.contains("/nowhere/node.toml"), "{error}");
}

#[test]
fn cache_sizes_add_up_to_memory_bytes() {
    let mib = 1 << 20;
    for (memory, log, write_buffer, block_cache) in
        [(12, 2, 7, 3), (48, 8, 28, 12), (6_144, 1_024, 128, 4_992)]
    {
        let storage = Storage {
            memory_bytes: memory * mib,
            ..Storage::default()
        };
        assert_eq!(storage.log_cache_bytes(), log * mib);
        assert_eq!(storage.write_buffer_bytes(), write_buffer * mib);
        assert_eq!(storage.block_cache_bytes(), block_cache * mib);
    }
}

#[test]
fn only_a_local_node_may_reveal_pins() {
    let load_with = |flags: &[&str]| load("insecure = true\nsms.reveal_pins = true\n", &[], flags);
    assert!(load_with(&[]).is_ok());
    for flags in [
        &["listen.client=0.0.0.0:7400"][..],
        &["listen.web=10.0.0.1:7700"],
        &["web.url=https://chat.example.com"],
        &["proxy.trusted=127.0.0.1", "proxy.client=x-forwarded-for"],
    ] {
        let error = load_with(flags).expect_err("the node is reachable from other hosts");
        assert!(error.to_string().contains("sms.reveal_pins"), "{error}");
    }
}

#[test]
fn rejects_unsafe_or_ineffective_proxy_settings() {
    let trusted = "proxy.trusted=10.0.0.0/24,::1";
    let client = "proxy.client=x-forwarded-for";
    let config = load("", &[], &[trusted, client]).expect("the config should be valid");
    assert_eq!(
        config.advertised_client(),
        "",
        "clients must not bypass the proxy"
    );
    for (flags, expected) in [
        (&[trusted][..], "together"),
        (&[client], "together"),
        (&[client, "proxy.trusted=proxy.example"], "CIDR"),
        (&[client, "proxy.trusted=0.0.0.0/0"], "every address"),
        (&[trusted, "proxy.xmpp=x-forwarded-for"], "no HTTP headers"),
        (&[trusted, "proxy.web=proxy-protocol"], "web.url"),
        (
            &[
                trusted,
                "proxy.xmpps=proxy-protocol",
                "listen.xmpps=[::]:5223",
            ],
            "without encryption",
        ),
    ] {
        let error = load_error("", &[], flags);
        assert!(error.contains(expected), "{flags:?}: {error}");
    }
}

#[test]
fn public_url_is_normalized_or_rejected() {
    let load_with = |url: &str| load("", &[("ROOST_WEB__URL", url)], &[]);
    let config =
        load_with("https://Example.com:443/team/chat/").expect("the config should be valid");
    assert_eq!(config.web_url(), "https://example.com/team/chat");
    assert_eq!(config.web.base_path(), "/team/chat");
    assert_eq!(
        load_with("http://[::1]:80")
            .expect("the config should be valid")
            .web
            .base_path(),
        ""
    );
    for url in [
        "chat.example.com",
        "wss://example.com",
        "https://ann@example.com",
        "https://example.com/?chat",
        "https://example.com/#chat",
        "https://example.com/ann's",
        "https://example.com//chat",
        "https://example.com/api/chat",
    ] {
        let error = load_with(url).expect_err(url).to_string();
        assert!(error.contains("web.url"), "{error}");
    }
}
