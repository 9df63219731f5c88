use std::assert_matches;
use std::net::Ipv4Addr;

use quorate_gateway_amqp::Mechanism;
use quorate_node::tls::Usage;
use quorate_values::Size;
use tempfile::TempDir;

use super::*;
use crate::first_user::DefaultUser;

/// A directory of configuration files, with the data in `mnesia/quorate`.
struct Setup(TempDir);

impl Setup {
    /// `DIR` in a text is the directory.
    fn new(files: &[(&str, &str)]) -> Self {
        let setup = Self(tempfile::tempdir().unwrap());
        for (name, text) in files {
            let path = setup.0.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, setup.expand(text)).unwrap();
        }
        setup
    }

    fn expand(&self, text: &str) -> String {
        text.replace("DIR/", &format!("{}/", self.0.path().display()))
    }

    /// Starts from the image's settings.
    fn translate(
        &self,
        variables: &[(&str, &str)],
        flags: &[&str],
    ) -> Result<(Settings, Translated), String> {
        let mut settings = Settings {
            data: Some(self.expand("DIR/mnesia/quorate").into()),
            amqp_port: Some(5672),
            web_port: Some(15672),
            ..Settings::default()
        };
        let variables = variables.iter().map(|(name, value)| (*name, self.expand(value)));
        let is_flag = |name: &str| flags.contains(&name);
        let translated = translate(&mut settings, &is_flag, variables.collect(), self.0.path())?;
        Ok((settings, translated))
    }
}

fn conf(text: &str) -> Result<(Settings, Translated), String> {
    Setup::new(&[("rabbitmq.conf", text)]).translate(&[], &[])
}

fn default_user(translated: &Translated) -> Option<&DefaultUser> {
    match translated.first_user.as_ref()? {
        FirstUser::Rabbitmq(user) => user.as_ref(),
        FirstUser::Admin(..) => None,
    }
}

fn heartbeat(settings: &Settings) -> u64 {
    settings.amqp_heartbeat.unwrap().0.as_secs()
}

#[test]
fn without_a_configuration_nothing_changes() {
    let (settings, translated) = Setup::new(&[])
        .translate(&[("RABBITMQ_DEFAULT_PASS", "")], &[])
        .unwrap();
    assert_eq!(
        (settings.amqp_port, settings.web_port, settings.require_login),
        (Some(5672), Some(15672), Some(true))
    );
    assert_eq!(default_user(&translated).unwrap().password.0, "guest");
    assert_eq!(translated.warnings, [""; 0]);
}

#[test]
fn each_source_overrides_those_before_it() {
    let sources = [
        ("rabbitmq.conf", "heartbeat = 2"),
        ("conf.d/10-a.conf", "heartbeat = 3"),
        ("conf.d/20-b.conf", "heartbeat = 4"),
        ("advanced.config", "[{rabbit, [{heartbeat, 5}]}]."),
    ];
    for count in 1..=sources.len() {
        let (settings, _) = Setup::new(&sources[..count]).translate(&[], &[]).unwrap();
        assert_eq!(heartbeat(&settings), count as u64 + 1);
    }
    let arguments = [("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-rabbit heartbeat 6")];
    assert_eq!(
        heartbeat(&Setup::new(&sources).translate(&arguments, &[]).unwrap().0),
        6
    );
    let port = [("RABBITMQ_NODE_PORT", "2")];
    for (text, expected) in [("", 2), ("listeners.tcp.1 = 1", 1)] {
        let (settings, _) = Setup::new(&[("rabbitmq.conf", text)])
            .translate(&port, &[])
            .unwrap();
        assert_eq!(settings.amqp_port, Some(expected));
    }
    let setup = Setup::new(&[
        ("rabbitmq.conf", "default_user = a\ndefault_pass = b"),
        (
            "rabbitmq-env.conf",
            "# Ports\nNODE_PORT=\"2\"\nexport RABBITMQ_DEFAULT_USER=c",
        ),
        ("secret", "s3 cret\r\n"),
    ]);
    let variables = [
        ("RABBITMQ_DEFAULT_USER", "d"),
        ("RABBITMQ_DEFAULT_PASS_FILE", "DIR/secret"),
    ];
    let (settings, translated) = setup.translate(&variables, &[]).unwrap();
    let user = default_user(&translated).unwrap();
    assert_eq!(
        (user.name.as_str(), &*user.password.0, settings.amqp_port),
        ("d", "s3 cret", Some(2))
    );
    let (settings, translated) = setup.translate(&[], &["amqp_port"]).unwrap();
    assert_eq!(settings.amqp_port, Some(5672));
    assert!(translated.warnings[0].ends_with("is overridden by --amqp-port"));
}

#[test]
fn values_are_read_as_rabbitmq_reads_them() {
    for (written, password) in [
        ("a b # c", "a b"),
        ("a#b", "a"),
        ("'a#b' # c", "a#b"),
        ("\"a\"", "\"a\""),
        ("'''a\nb'''", "a\nb"),
        ("a=b\r", "a=b"),
        ("x$(SECRET)$(heartbeat)", "xyz7"),
        ("$(< secret)", "filed"),
        ("a\ninclude more/*.conf", "included"),
    ] {
        let text = format!("\u{feff}# comment\n\theartbeat=7\ndefault_pass = {written}\n");
        let more = ("more/a.conf", "default_pass = included");
        let setup = Setup::new(&[("rabbitmq.conf", &text), ("secret", "filed\n"), more]);
        let (_, translated) = setup.translate(&[("SECRET", "yz")], &[]).unwrap();
        assert_eq!(default_user(&translated).unwrap().password.0, password);
    }
    let (settings, _) = conf(
        "total_memory_available_override_value = 2G\nvm_memory_high_watermark.relative = 0.5\n\
         disk_free_limit.relative = 1.5\ndisk_free_limit.absolute = 1Gi",
    )
    .unwrap();
    assert_eq!(
        (settings.memory_max, settings.disk_free_min),
        (Some(Size(1_000_000_000)), Some(Size(1 << 30)))
    );
}

#[test]
fn a_memory_watermark_with_which_no_node_starts_is_raised() {
    let (settings, translated) = conf("vm_memory_high_watermark.absolute = 100MB").unwrap();
    assert_eq!(settings.memory_max, Some(Size(128 << 20)));
    assert!(translated.warnings[0].contains("is raised to 128MiB"));
}

#[test]
fn a_mistake_is_named_with_its_place_and_without_a_password() {
    for (text, expected) in [
        ("\ndefault_pass: s3cret", "rabbitmq.conf:2: expected key = value"),
        ("default_pass = 's3cret", "rabbitmq.conf:1: a value that begins"),
        ("default_pass = '''s3cret", "are not closed"),
        ("default_pass = encrypted:s3cret", "cannot be decrypted"),
        ("default_pass = $(MISSING)", "\"MISSING\" is not set"),
        ("heartbeat\u{a0}x = 1", "no-break space"),
        ("heartbeat = soon", "rabbitmq.conf:1): \"soon\" is not"),
        ("include rabbitmq.conf", "include each other"),
        ("listeners.tcp.default = 70000", "is not a port"),
        ("listeners.ssl.default = 5671", "needs ssl_options.certfile"),
        ("vm_memory_high_watermark.relative = NaN", "is not a number"),
        ("load_definitions = DIR/missing.json", "missing.json is neither"),
        (
            "[{rabbit, [\n{default_pass, <<\"s3cret\">}]}].",
            "rabbitmq.conf:2: expected >>",
        ),
        (&"[".repeat(10_000), "nested more than"),
    ] {
        let problem = conf(text).unwrap_err();
        assert!(
            problem.contains(expected) && !problem.contains("s3cret"),
            "{problem}"
        );
    }
}

#[test]
fn definitions_are_found_by_each_way_and_replace_the_default_user() {
    let definitions = ("d/users.json", r#"{"users": [{"name": "shop"}]}"#);
    let erlang = "%% old\n[{rabbit, [{loopback_users, []}]},\n {rabbitmq_management, [{load_definitions, \"DIR/d/users.json\"}]}].";
    let arguments = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS";
    let nothing = (("empty", ""), ("NONE", ""));
    for (file, variable) in [
        (
            ("rabbitmq.conf", "load_definitions = DIR/d/users.json"),
            nothing.1,
        ),
        (
            ("conf.d/a.conf", "management.load_definitions = DIR/d"),
            nothing.1,
        ),
        (
            (
                "rabbitmq.conf",
                "definitions.import_backend = local_filesystem\ndefinitions.local.path = DIR/d",
            ),
            nothing.1,
        ),
        (("rabbitmq.config", erlang), nothing.1),
        (("advanced.config", erlang), nothing.1),
        (("own.config", erlang), ("RABBITMQ_CONFIG_FILE", "DIR/own")),
        (
            nothing.0,
            (
                arguments,
                "-rabbitmq_management load_definitions \"DIR/d/users.json\"",
            ),
        ),
        (
            nothing.0,
            (arguments, "-rabbit load_definitions '\"DIR/d/users.json\"'"),
        ),
        (
            nothing.0,
            (arguments, "-rabbit load_definitions DIR/d/users.json"),
        ),
    ] {
        let (settings, translated) = Setup::new(&[definitions, file])
            .translate(&[variable], &[])
            .unwrap();
        assert_eq!(
            settings.definitions.map(|paths| paths.len()),
            Some(1),
            "{file:?} {variable:?}"
        );
        assert_eq!(settings.require_login, Some(true));
        assert!(default_user(&translated).is_none());
        assert_eq!(translated.warnings, [""; 0]);
    }
}

#[test]
fn listeners_have_their_addresses_and_their_own_tls() {
    let cuttlefish = "listeners.tcp.local = 127.0.0.1:1\nlisteners.ssl.default = 2\nssl_options.certfile = c\n\
        ssl_options.cacertfile = ca\nssl_options.verify = verify_peer\nmanagement.ssl.port = 3\nmanagement.ssl.certfile = m";
    let erlang = r#"[{rabbit, [{tcp_listeners, [{"127.0.0.1", 1}]}, {ssl_listeners, [2]},
        {ssl_options, [{certfile, "c"}, {cacertfile, "ca"}, {verify, verify_peer}]}]},
        {rabbitmq_management, [{listener, [{port, 3}, {ssl, true}, {ssl_opts, [{certfile, "m"}]}]}]}]."#;
    for text in [cuttlefish, erlang] {
        let (settings, translated) = conf(text).unwrap();
        assert_eq!((settings.amqp_port, settings.web_port), (None, None));
        assert!(translated.restricts_access);
        let [plain, amqps, https] = &translated.endpoints[..] else {
            panic!("{:?}", translated.endpoints);
        };
        assert_eq!(
            (plain.ip, plain.port, amqps.port, https.port),
            (Some(Ipv4Addr::LOCALHOST.into()), 1, 2, 3)
        );
        let (amqps, https) = (amqps.tls.as_ref().unwrap(), https.tls.as_ref().unwrap());
        assert!(amqps.require_client_cert && !https.require_client_cert);
        assert_matches!(
            amqps.usage,
            Usage::Listener {
                verifies: true,
                logs_in: false,
                ..
            }
        );
    }
    let closed = Setup::new(&[
        ("rabbitmq.conf", "listeners.tcp = none"),
        ("enabled_plugins", "[]."),
    ]);
    let (settings, translated) = closed.translate(&[], &["amqp_port"]).unwrap();
    assert_eq!(
        (
            settings.amqp_port,
            settings.web_port,
            translated.lacks_metrics_port
        ),
        (None, None, true)
    );
}

#[test]
fn what_is_ignored_is_named() {
    let setup = Setup::new(&[
        (
            "rabbitmq.conf",
            "mqtt.default_pass = s3cret\nloopback_users.guest = false\nauth_backends.1 = internal",
        ),
        (
            "enabled_plugins",
            "[rabbitmq_management, rabbitmq_prometheus,\n rabbitmq_mqtt].\n",
        ),
        ("definitions.json", "{}"),
        ("volume/rabbit@shop/quorum/x", ""),
    ]);
    let variables = [
        ("RABBITMQ_ERLANG_COOKIE", "s3cret"),
        ("RABBITMQ_SERVER_START_ARGS", "-setcookie s3cret"),
        ("RABBITMQ_MNESIA_BASE", "DIR/volume"),
    ];
    let (settings, translated) = setup.translate(&variables, &[]).unwrap();
    assert_eq!(settings.data, Some(setup.expand("DIR/volume/quorate").into()));
    let names = [
        "-setcookie",
        "definitions.json",
        "mqtt.default_pass",
        "_ERLANG_COOKIE",
        "rabbitmq_mqtt",
        "rabbit@shop",
    ];
    assert_eq!(
        translated.warnings.len(),
        names.len(),
        "{:?}",
        translated.warnings
    );
    for (warning, name) in translated.warnings.iter().zip(names) {
        assert!(warning.contains(name) && !warning.contains("s3cret"), "{warning}");
    }
}

#[test]
fn a_file_that_cannot_be_reached_is_no_missing_file() {
    for name in [
        "rabbitmq.conf",
        "conf.d/a.conf",
        "advanced.config",
        "enabled_plugins",
    ] {
        let setup = Setup::new(&[("conf.d/b.conf", "")]);
        std::os::unix::fs::symlink("nowhere", setup.0.path().join(name)).unwrap();
        assert!(setup.translate(&[], &[]).unwrap_err().contains(name));
    }
}

#[test]
fn data_in_the_default_directory_stays_in_use_with_a_warning() {
    let setup = Setup::new(&[("mnesia/quorate/IDENTITY", "")]);
    let (settings, translated) = setup
        .translate(&[("RABBITMQ_MNESIA_BASE", "DIR/volume")], &[])
        .unwrap();
    assert_eq!(settings.data, Some(setup.expand("DIR/mnesia/quorate").into()));
    assert!(
        translated.warnings[0].ends_with("volume/quorate"),
        "{:?}",
        translated.warnings
    );
}

#[test]
fn the_keys_of_the_oauth_plugin_become_an_issuer() {
    let keys = "resource_server_id = mq\nissuer = https://id\nverify_aud = false\nscope_prefix = ''\nalgorithms.1 = RS256\n\
                additional_scopes_key = roles realm.roles\npreferred_username_claims.10 = b\npreferred_username_claims.2 = a\n\
                scope_aliases.ops = tag:a tag:b\nscope_aliases.1.alias = api://dev\nscope_aliases.1.scope = tag:c\n\
                scope_aliases.2.alias=CN = a b,OU=x\nscope_aliases.2.scope = tag:d\nscope_aliases.CN=ops,OU=x = tag:e\n\
                scope_aliases.a\\.b=read:*/a=b";
    let lines = Vec::from_iter(keys.lines().map(|line| format!("auth_oauth2.{line}")));
    let (settings, translated) = conf(&format!(
        "auth_backends.1 = rabbit_auth_backend_oauth2\n{}",
        lines.join("\n")
    ))
    .unwrap();
    let Some(issuer) = translated.issuer else {
        panic!("{:?}", translated.warnings);
    };
    assert_eq!(
        (settings.require_login, translated.warnings.len()),
        (Some(true), 0)
    );
    assert!(issuer.ignores_audience && issuer.excludes_stored_logins);
    assert_eq!(issuer.scope_prefix.as_deref(), Some(""));
    assert_eq!(issuer.algorithms, ["RS256"]);
    assert_eq!(issuer.scope_claims, ["roles", "realm.roles"]);
    assert_eq!(issuer.name_claims, ["a", "b"]);
    assert_eq!(issuer.scope_aliases["ops"], ["tag:a", "tag:b"]);
    assert_eq!(issuer.scope_aliases["api://dev"], ["tag:c"]);
    assert_eq!(issuer.scope_aliases["CN = a b,OU=x"], ["tag:d"]);
    assert_eq!(issuer.scope_aliases["CN=ops,OU=x"], ["tag:e"]);
    assert_eq!(issuer.scope_aliases["a.b"], ["read:*/a=b"]);
}

#[test]
fn the_oauth_plugin_is_also_configured_in_erlangs_format() {
    let conf = "auth_backends.1 = oauth2\nauth_oauth2.scope_aliases.replaced = tag:a\nauth_oauth2.signing_keys.replaced = missing";
    let advanced = r#"[{rabbitmq_auth_backend_oauth2, [
        {resource_server_id, <<"mq">>}, {extra_scopes_source, <<"roles">>}, {preferred_username_claims, [<<"name">>]},
        {scope_aliases, #{<<"CN=Queue Users,OU=x.alias">> => [<<"read:*/a b">>, "tag:b"], <<"one">> => <<"tag:c">>}},
        {key_config, [{jwks_url, "https://id/keys"}, {cacertfile, "/ca.pem"}, {peer_verification, verify_peer},
            {default_key, <<"main">>}, {signing_keys, #{<<"main">> => {pem, <<"-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----">>}}}]}]}]."#;
    let translate =
        |advanced| Setup::new(&[("rabbitmq.conf", conf), ("advanced.config", advanced)]).translate(&[], &[]);
    let Some(issuer) = translate(advanced).unwrap().1.issuer else {
        panic!("there is no issuer");
    };
    assert_eq!(
        [
            &issuer.audience,
            &issuer.jwks_url,
            &issuer.ca_file,
            &issuer.default_key,
            &issuer.keys[0].id
        ],
        ["mq", "https://id/keys", "/ca.pem", "main", "main"]
    );
    assert_eq!([issuer.scope_claims, issuer.name_claims], [["roles"], ["name"]]);
    assert_eq!(issuer.scope_aliases.len(), 2);
    assert_eq!(
        issuer.scope_aliases["CN=Queue Users,OU=x.alias"],
        ["read:*/a%20b", "tag:b"]
    );
    assert_eq!(issuer.scope_aliases["one"], ["tag:c"]);

    let shared = r#"[{rabbitmq_auth_backend_oauth2, [{resource_server_id, <<"mq">>},
        {key_config, [{signing_keys, #{<<"main">> => {map, #{<<"value">> => <<"s3cret">>}}}}]}]}]."#;
    let problem = translate(shared).unwrap_err();
    assert!(
        problem.contains("only a key in PEM") && !problem.contains("s3cret"),
        "{problem}"
    );
}

/// The result of a start that is not the first.
fn later(text: &str) -> Result<(Settings, Translated), String> {
    Setup::new(&[("rabbitmq.conf", text), ("mnesia/quorate/DEFAULTS_APPLIED", "")]).translate(&[], &[])
}

#[test]
fn what_would_lose_data_refuses_only_the_first_start() {
    for text in [
        "cluster_formation.classic_config.nodes.1 = rabbit@b",
        "cluster_formation.peer_discovery_backend = k8s",
        "default_queue_type = fast",
    ] {
        assert!(
            conf(text).unwrap_err().starts_with("the first start is refused"),
            "{text}"
        );
        let (_, translated) = later(text).unwrap();
        assert!(
            translated.warnings.last().unwrap().starts_with("not honoured: "),
            "{text}"
        );
    }
}

#[test]
fn a_restriction_that_is_not_honoured_refuses_every_start() {
    let oauth =
        "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\nauth_oauth2.issuer = https://id";
    let tls = "listeners.ssl.1 = 5671\nssl_options.certfile = c";
    for text in [
        "auth_backends.1 = ldap",
        "auth_backends.1 = rabbit_auth_backend_internal_loopback",
        "auth_backends.1 = oauth2",
        &oauth.replace("https", "http"),
        &format!("{oauth}\nauth_oauth2.resource_servers.1.id = b"),
        &format!("{oauth}\nhttp_dispatch.auth_backends.1 = internal"),
        "http_dispatch.auth_backends.1 = ldap",
        "auth_mechanisms.1 = EXTERNAL",
        "auth_mechanisms.1 = ANONYMOUS\nanonymous_login_user = none",
        "credential_validator.min_length = 30",
        "default_limits.vhosts.1.max_connections = 0",
        "definitions.import_backend = https",
        "management.disable_basic_auth = true",
        "management.require_auth_for_api_reference = true",
        "management.restrictions.operator_policy_changes.disabled = true",
        "management.listener.ssl = true\nmanagement.listener.ssl_opts.verify = verify_peer",
        "[{rabbitmq_prometheus, [{ssl_config, [{ssl_opts, [{verify, verify_peer}]}]}]}].",
        "proxy_protocol = true",
        "ssl_options.crl_check = peer",
        "trust_store.directory = /trusted",
        &format!("{tls}\nssl_options.psk_identity = a"),
        "[{rabbit, [{ssl_listeners, [1]}, {ssl_options, [{certfile, \"c\"}, {eccs, [secp384r1]}]}]}].",
        "[{rabbit, [{tcp_listen_options, [{ip, {127,0,0,1}}]}]}].",
        "[{rabbit, [{auth_backends, [{rabbit_auth_backend_ldap, rabbit_auth_backend_internal}]}]}].",
        "[{rabbitmq_web_dispatch, [{auth_backends, [rabbit_auth_backend_ldap]}]}].",
    ] {
        for problem in [conf(text).unwrap_err(), later(text).unwrap_err()] {
            assert!(problem.starts_with("the start is refused"), "{text}: {problem}");
        }
    }
    for text in [
        "proxy_protocol = false",
        "http_dispatch.auth_backends.1 = internal",
        "credential_validator.validation_backend = rabbit_credential_validator_accept_everything",
        "default_limits.vhosts.1.max_connections = 10",
        "management.ssl.port = 1\nmanagement.ssl.certfile = c\nmanagement.ssl.max_connections = 10",
        &format!("{tls}\nssl_options.honor_cipher_order = true\nssl_options.crl_check = false"),
    ] {
        conf(text).unwrap();
    }
}

#[test]
fn an_ipv6_address_may_be_a_tuple() {
    let (_, translated) = conf("[{rabbit, [{tcp_listeners, [{{0,0,0,0,0,0,0,1}, 1}]}]}].").unwrap();
    let addresses = Vec::from_iter(translated.endpoints.iter().map(|it| (it.ip, it.port)));
    assert_eq!(addresses, [(Some(std::net::Ipv6Addr::LOCALHOST.into()), 1)]);
}

#[test]
fn a_source_that_is_not_read_cannot_hide_a_restriction() {
    for line in [
        "NODE_IP_ADDRESS=$(hostname -i)",
        "CONFIG_FILE=$HOME/strict.conf",
        ". /etc/more",
        "export NODENAME=rabbit NODE_IP_ADDRESS=127.0.0.1",
        "NODENAME=\"a\" NODE_IP_ADDRESS=\"127.0.0.1\"",
        "SERVER_ADDITIONAL_ERL_ARGS=\"+A 4 \\\n-rabbit loopback_users []\"",
    ] {
        let problem = Setup::new(&[("rabbitmq-env.conf", line)])
            .translate(&[], &[])
            .unwrap_err();
        assert!(
            problem.contains("rabbitmq-env.conf:1 may restrict access"),
            "{problem}"
        );
    }
    let arguments = [("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-config /etc/strict")];
    assert!(
        Setup::new(&[])
            .translate(&arguments, &[])
            .unwrap_err()
            .starts_with("-config")
    );
}

#[test]
fn loopback_users_are_read_from_both_formats() {
    let names =
        |text| later(text).map(|(_, it)| Vec::from_iter(it.loopback_users.iter().map(UserName::to_string)));
    for (text, expected) in [
        ("", &["guest"][..]),
        ("loopback_users = none", &[]),
        (
            "loopback_users.guest = false\nloopback_users.a\\.b = true",
            &["a.b"],
        ),
        (
            "[{rabbit, [{loopback_users, [<<\"guest\">>, <<\"ops\">>]}]}].",
            &["guest", "ops"],
        ),
    ] {
        assert_eq!(names(text).unwrap(), expected, "{text}");
    }
    for text in ["loopback_users = guest", "loopback_users.guest = yes"] {
        assert!(names(text).is_err(), "{text}");
    }
}

#[test]
fn only_the_listed_mechanisms_stay_enabled() {
    use Mechanism::{Amqplain, Anonymous, External, Plain};
    for (text, disabled) in [
        ("", &[][..]),
        ("anonymous_login_user = none", &[Anonymous]),
        ("[{rabbitmq_amqp1_0, [{default_user, none}]}].", &[Anonymous]),
        (
            "auth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = EXTERNAL",
            &[Amqplain, Anonymous, External],
        ),
        (
            "auth_mechanisms.1 = EXTERNAL\nssl_cert_login_from = common_name",
            &[Plain, Amqplain, Anonymous],
        ),
    ] {
        let (_, translated) = later(text).unwrap();
        assert_eq!(Vec::from_iter(translated.sasl.disabled), disabled, "{text}");
        assert_eq!(translated.restricts_access, disabled.contains(&Plain), "{text}");
    }
}

#[test]
fn versions_and_ciphers_select_the_suites_of_a_listener() {
    let excluded = |text: &str| {
        let (_, translated) = conf(&format!("listeners.ssl.1 = 1\nssl_options.certfile = c\n{text}"))?;
        match &translated.endpoints[0].tls.as_ref().unwrap().usage {
            Usage::Listener { restrictions, .. } => Ok::<_, String>(restrictions.excluded_suites.len()),
            Usage::Node(_) => panic!("it is a listener"),
        }
    };
    for (text, count) in [
        ("", 0),
        ("ssl_options.versions.1 = tlsv1.3", 6),
        ("ssl.versions.1 = tlsv1.3", 6),
        (
            "ssl_options.versions.1 = tlsv1.2\nssl_options.versions.2 = tlsv1.1",
            3,
        ),
        (
            "ssl_options.ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384\nssl_options.ciphers.2 = TLS_AES_256_GCM_SHA384",
            7,
        ),
    ] {
        assert_eq!(excluded(text), Ok(count), "{text}");
    }
    for text in [
        "ssl_options.versions.1 = tlsv1.1",
        "ssl_options.ciphers.1 = AES128-SHA",
    ] {
        assert!(excluded(text).unwrap_err().contains("leave no cipher suite"));
    }
}

#[test]
fn a_cipher_suite_may_be_an_erlang_term() {
    let advanced = r#"[{rabbit, [{ssl_listeners, [1]}, {ssl_options, [{certfile, "c"}, {ciphers, [
        {ecdhe_rsa, aes_256_gcm, aead, sha384},
        #{key_exchange => any, cipher => aes_128_gcm, mac => aead, prf => sha256}
    ]}]}]}]."#;
    let (_, translated) = Setup::new(&[("advanced.config", advanced)])
        .translate(&[], &[])
        .unwrap();
    assert_matches!(
        &translated.endpoints[0].tls.as_ref().unwrap().usage,
        Usage::Listener { restrictions, .. } if restrictions.excluded_suites.len() == 7
    );
}

#[test]
fn an_empty_list_of_plugins_opens_no_web_port() {
    let (settings, _) = Setup::new(&[])
        .translate(&[("RABBITMQ_ENABLED_PLUGINS", "")], &[])
        .unwrap();
    assert_eq!(settings.web_port, None);
}

#[test]
fn a_cluster_list_may_name_only_the_node_itself() {
    let starts = |text: &str, variables: &[(&str, &str)]| {
        let setup = Setup::new(&[("rabbitmq.conf", text)]);
        setup.translate(variables, &[]).is_ok()
    };
    let (own, on_mq) = (
        "cluster_formation.classic_config.nodes.1 = rabbit@mq",
        [("HOSTNAME", "mq")],
    );
    assert!(starts(own, &on_mq));
    assert!(starts(own, &[("HOSTNAME", "mq.example.com")]));
    assert!(starts(own, &[("RABBITMQ_NODENAME", "rabbit@mq")]));
    assert!(starts(
        "[{rabbit, [{cluster_nodes, {['rabbit@mq'], disc}}]}].",
        &on_mq
    ));
    assert!(!starts(own, &[("HOSTNAME", "other")]));
    assert!(!starts(own, &[("RABBITMQ_NODENAME", "hare@mq")]));
    let two = format!("{own}\ncluster_formation.classic_config.nodes.2 = rabbit@other");
    assert!(!starts(&two, &on_mq));
}

#[test]
fn booleans_are_read_in_any_case() {
    assert!(
        !conf("definitions.skip_if_unchanged = True")
            .unwrap()
            .1
            .always_imports
    );
    assert_eq!(
        conf("loopback_users.guest = TRUE")
            .unwrap()
            .1
            .loopback_users
            .len(),
        1
    );
    let (_, translated) = conf("management.disable_basic_auth = False\nlog.console = True").unwrap();
    assert_eq!(translated.warnings.len(), 1, "{:?}", translated.warnings);
}

#[test]
fn no_consumer_timeout_stops_the_start() {
    for (value, expected) in [
        ("1800000", Some(1_800_000)),
        ("1_800_000", Some(1_800_000)),
        ("+1800000", Some(1_800_000)),
        ("99999999999999999999999", Some(u64::MAX.into())),
        ("0", Some(0)),
        ("undefined", Some(0)),
        ("infinity", Some(0)),
        ("false", Some(0)),
        ("-1", None),
        ("1.8e+6", None),
        ("soon", None),
        ("[]", None),
        ("{minutes, 30}", None),
    ] {
        let argument = format!("-rabbit consumer_timeout {value}");
        for started in [
            conf(&format!("consumer_timeout = {value}")),
            conf(&format!("[{{rabbit, [{{consumer_timeout, {value}}}]}}].")),
            Setup::new(&[]).translate(&[("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", &argument)], &[]),
        ] {
            let (settings, translated) = started.unwrap();
            let millis = settings
                .amqp_consumer_timeout
                .map(|timeout| timeout.0.as_millis());
            assert_eq!(
                (millis, translated.warnings.is_empty()),
                (expected, expected.is_some()),
                "{value}"
            );
        }
    }
}

#[test]
fn an_integer_may_have_any_of_erlangs_forms() {
    let (settings, _) = conf("[{rabbit, [{heartbeat, 16#1_e}, {disk_free_limit, 50_000_000}]}].").unwrap();
    assert_eq!(
        (heartbeat(&settings), settings.disk_free_min),
        (30, Some(Size(50_000_000)))
    );
}

#[test]
fn the_default_queue_type_is_honoured_or_refused() {
    let name = |text| conf(text).map(|(_, translated)| translated.default_queue_type.map(QueueType::name));
    assert_eq!(name("default_queue_type = quorum"), Ok(Some("quorum")));
    assert_eq!(name("default_queue_type = stream"), Ok(Some("stream")));
    assert_eq!(name("default_queue_type = classic"), Ok(None));
    assert_eq!(
        name("[{rabbit, [{default_queue_type, rabbit_quorum_queue}]}]."),
        Ok(Some("quorum"))
    );
    assert!(name("default_queue_type = fast").is_err());
}

#[test]
fn a_host_name_of_a_listener_is_not_taken_for_its_label() {
    let is_everywhere = |(settings, _): (Settings, _)| settings.amqp_port.is_some();
    assert!(!conf("[{rabbit, [{tcp_listeners, [{localhost, 5672}]}]}].").is_ok_and(is_everywhere));
}

#[test]
fn definitions_without_users_create_no_guest() {
    for key in ["load_definitions", "management.load_definitions"] {
        let conf = format!("{key} = DIR/d.json");
        let setup = Setup::new(&[("rabbitmq.conf", &conf), ("d.json", r#"{"vhosts": []}"#)]);
        let first_user = setup.translate(&[], &[]).unwrap().1.first_user;
        assert_matches!(first_user, Some(FirstUser::Rabbitmq(None)), "{key}");
    }
}

#[test]
fn the_flags_of_erlang_are_read() {
    let variables = [("ERL_FLAGS", "-rabbit loopback_users [ops]")];
    let users = Setup::new(&[])
        .translate(&variables, &[])
        .unwrap()
        .1
        .loopback_users;
    assert_eq!(Vec::from_iter(users.iter().map(UserName::as_str)), ["ops"]);
}
