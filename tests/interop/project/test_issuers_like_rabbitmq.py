"""RabbitMQ's OAuth 2 plugin and Quorate get the same rabbitmq.conf and the same tokens."""

import base64
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pika
import pytest
import requests
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker, ConnectionClosedByBroker

from harness import rabbitmq
from harness.broker import HOST, PORT, management_port
from harness.cluster import binary
from harness.process import Process, call, wait_for
from harness.providers import new_key

QUORATE_PORT = PORT + 10
ALL = "mq.configure:*/* mq.write:*/*/* mq.read:*/*/*"
CONFIGURATION = """
auth_backends.1 = rabbit_auth_backend_oauth2
auth_oauth2.resource_server_id = mq
auth_oauth2.default_key = main
auth_oauth2.signing_keys.main = {keys}/main.pem
auth_oauth2.signing_keys.curve = {keys}/curve.pem
auth_oauth2.signing_keys.certified = {keys}/main.crt
auth_oauth2.additional_scopes_key = roles realm_access.roles teams.roles
auth_oauth2.preferred_username_claims.1 = user_name
auth_oauth2.preferred_username_claims.2 = sub
auth_oauth2.preferred_username_claims.3 = client_id
auth_oauth2.scope_aliases.reader = mq.read:*/* mq.tag:management
auth_oauth2.scope_aliases.1.alias = api://writer
auth_oauth2.scope_aliases.1.scope = mq.write:*/*
auth_oauth2.scope_aliases.2.alias = CN=Queue Users,OU=x
auth_oauth2.scope_aliases.2.scope = mq.configure:*/*
"""
# What a token has besides the usual claims and header. None removes a claim.
ALIKE: dict[str, dict[str, Any]] = {
    "everything": {"scope": ALL},
    "a_list": {"scope": ALL.split(), "aud": ["other", "mq"]},
    "no_routing_keys": {"scope": "mq.write:*/* mq.read:*/*"},
    "no_scope": {},
    "another_prefix": {"scope": "other.read:*/*"},
    "another_vhost": {"scope": "mq.read:shop/*"},
    "configure": {"scope": "mq.configure:%2F/*"},
    "write": {"scope": "mq.write:%2f/*"},
    "read": {"scope": "mq.read:*/*"},
    "a_pattern": {"scope": "mq.configure:*/a*-jobs mq.read:*/*nn-j* mq.write:*/amq.*"},
    "anchored": {"scope": "mq.configure:*/ann mq.read:*/jobs mq.write:*/amq"},
    "no_regular_expression": {"scope": "mq.configure:*/a.n-jobs mq.read:*/.+"},
    "encoded": {"scope": "mq.configure:*/ann%2Djobs mq.read:*/ann%2A"},
    "a_plus": {"scope": "mq.configure:*/a+b mq.read:*/*"},
    "a_variable": {"scope": "mq.configure:*/{sub}-* mq.read:*/{team}-*", "team": "ann"},
    "an_unknown_variable": {"scope": "mq.configure:*/{team}* mq.read:*/*"},
    "a_routing_key": {"scope": "mq.write:*/*/eu.* mq.read:*/*/us.*"},
    "two_routing_keys": {"scope": "mq.write:*/*/eu.* mq.write:*/amq.topic/us.* mq.read:*/*"},
    "too_few_parts": {"scope": "mq.read:* mq.configure:*/*"},
    "too_many_parts": {"scope": "mq.read:*/*/*/* mq.configure:*/*"},
    "an_administrator": {"scope": "mq.tag:administrator"},
    "an_administrator_who_reads": {"scope": "mq.tag:administrator mq.read:*/*"},
    "an_impersonator": {"scope": f"{ALL} mq.tag:impersonator"},
    "an_alias": {"scope": "reader"},
    "an_alias_by_number": {"roles": ["api://writer"]},
    "nested": {"realm_access": {"roles": ["mq.read:*/*", "offline_access"]}},
    "in_a_list_of_objects": {"authorization": {"permissions": [{"scopes": ["mq.write:*/*"]}]}},
    "by_audience": {"roles": {"mq": ["read:*/*"], "other": ["write:*/*"]}},
    "a_word_of_a_group": {"roles": ["Former reader", "reader "]},
    "a_word_of_a_nested_group": {"realm_access": {"roles": ["Former reader"]}},
    "a_word_of_a_listed_scope": {"scope": ["no mq.read:*/*", "no reader"]},
    "a_word_of_an_item_by_audience": {"roles": {"mq": ["no read:*/*"]}},
    "words_by_audience": {"roles": {"mq": "read:*/* write:*/*"}},
    "words_of_a_text": {"roles": "staff  reader"},
    "words_in_a_list_of_objects": {"teams": [{"roles": "staff reader"}]},
    "other_white_space": {"scope": "no\treader no\u00a0reader no\nreader"},
    "a_group_with_a_space": {"roles": ["CN=Queue Users,OU=x"]},
    "a_text_with_that_group": {"roles": "CN=Queue Users,OU=x"},
    "an_alias_in_another_case": {"roles": ["Reader"]},
    "a_scope_with_a_space": {"scope": ["mq.configure:*/a b"]},
    "a_tag_with_a_space": {"scope": [*ALL.split(), "mq.tag:impersonator no"]},
    "a_variable_with_a_space": {"scope": "mq.configure:*/{team}", "team": "a b"},
    "a_variable_that_is_a_list": {"scope": "mq.configure:*/{team}*", "team": ["ann"]},
    "rich_authorization_without_a_type": {
        "authorization_details": [{"type": "mq", "locations": ["cluster:mq"], "actions": ["read"]}]
    },
    "audiences_in_a_text": {"scope": ALL, "aud": "account mq"},
    "audiences_in_an_item": {"scope": ALL, "aud": ["account mq"]},
    "a_name_that_ends_in_a_space": {"scope": ALL, "user_name": "bob "},
    "a_name_in_quotes": {"scope": ALL, "user_name": '"bob"'},
    "a_name_that_is_a_list": {"scope": ALL, "user_name": ["bob"]},
    "a_preferred_name": {"scope": ALL, "user_name": "bob"},
    "a_client_id": {"scope": ALL, "sub": None, "client_id": "ann"},
    "another_audience": {"scope": ALL, "aud": "other"},
    "no_audience": {"scope": ALL, "aud": None},
    "expired": {"scope": ALL, "exp": 1_000_000_000},
    "no_key_id": {"scope": ALL, "header": {"alg": "RS256"}},
    "an_unknown_key": {"scope": ALL, "header": {"alg": "RS256", "kid": "other"}},
    "rs512": {"scope": ALL, "header": {"alg": "RS512", "kid": "main"}},
    "ps256": {"scope": ALL, "header": {"alg": "PS256", "kid": "main"}},
    "es256": {"scope": ALL, "header": {"alg": "ES256", "kid": "curve"}},
    "a_certificate": {"scope": ALL, "header": {"alg": "RS256", "kid": "certified"}},
    "unsigned": {"scope": ALL, "header": {"alg": "none", "kid": "main"}},
    "the_public_key_as_a_secret": {"scope": ALL, "header": {"alg": "HS256", "kid": "main"}},
}
# RabbitMQ accepts these, and Quorate refuses them.
STRICTER: dict[str, dict[str, Any]] = {
    "no_expiry": {"scope": ALL, "exp": None},
    "not_yet_valid": {"scope": ALL, "nbf": 4_000_000_000},
    "no_name": {"scope": ALL, "sub": None},
}


def publish(exchange: str, key: str, user_id: str | None = None) -> Callable[[BlockingChannel], object]:
    return lambda channel: channel.basic_publish(exchange, key, b"x", pika.BasicProperties(user_id=user_id))


ACTIONS: dict[str, Callable[[BlockingChannel], object]] = {
    "declare": lambda channel: channel.queue_declare("ann-new-jobs", durable=True),
    "declare with a space": lambda channel: channel.queue_declare("a b", durable=True),
    "declare another": lambda channel: channel.queue_declare("other", durable=True),
    "get": lambda channel: channel.basic_get("ann-jobs", auto_ack=True),
    "publish": publish("", "ann-jobs"),
    "publish as ann": publish("", "ann-jobs", user_id="ann"),
    "publish as bob": publish("", "ann-jobs", user_id="bob"),
    "publish as bob with a space": publish("", "ann-jobs", user_id="bob "),
    "publish to a topic": publish("amq.topic", "eu.1"),
    "publish to another topic": publish("amq.topic", "us.1"),
    "publish directly": publish("amq.direct", "us.1"),
    "publish to a missing exchange": publish("missing", "us.1"),
    "publish to a missing exchange as bob": publish("missing", "us.1", user_id="bob"),
    "declare with a wrong argument": lambda channel: channel.queue_declare(
        "other", durable=True, arguments={"x-max-length": "many"}
    ),
    "bind": lambda channel: channel.queue_bind("ann-jobs", "amq.topic", "us.#"),
    "bind another key": lambda channel: channel.queue_bind("ann-jobs", "amq.topic", "eu.#"),
}


@pytest.fixture(scope="module")
def keys() -> Iterator[Path]:
    """Starts both brokers."""
    directory = Path(os.environ["INTEROP_LOGS"], "like-rabbitmq")
    directory.mkdir()
    new_key(directory / "main.key")
    new_key(directory / "curve.key", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    call(
        ["openssl", "req", "-x509", "-key", "main.key", "-subj", "/CN=main", "-out", "main.crt"],
        cwd=directory,
    )
    configuration = CONFIGURATION.format(keys=directory)
    ports = f"listeners.tcp.1 = {QUORATE_PORT}\nmanagement.tcp.port = {management_port(QUORATE_PORT)}\n"
    (directory / "quorate.conf").write_text(ports + configuration)
    serve = [str(binary()), "serve", "--standalone", "--rabbitmq-defaults", f"--data={directory / 'data'}"]
    env = {"RABBITMQ_CONFIG_FILE": str(directory / "quorate.conf")}
    plugins = ["rabbitmq_auth_backend_oauth2"]
    with (
        rabbitmq.running_rabbitmq(rabbitmq.install(), directory, PORT, plugins, configuration),
        Process(serve, directory / "quorate.log", env) as node,
    ):
        wait_for("Quorate", lambda: "startup complete" in node.output() or node.status() is not None)
        for port in (PORT, QUORATE_PORT):
            with connect(port, token(directory, scope=ALL)) as connection:
                connection.channel().queue_declare("ann-jobs", durable=True)
        yield directory


def encoded(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def token(keys: Path, header: dict[str, str] | None = None, **claims: object) -> str:
    header = header or {"alg": "RS256", "kid": "main"}
    claims = {"aud": "mq", "sub": "ann", "exp": int(time.time()) + 3600, **claims}
    claims = {name: value for name, value in claims.items() if value is not None}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in (header, claims))
    (keys / "signed").write_bytes(signed)
    pss = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:32"]
    command = {
        "RS256": ["dgst", "-sha256", "-sign", "main.key", "signed"],
        "RS512": ["dgst", "-sha512", "-sign", "main.key", "signed"],
        "PS256": ["dgst", "-sha256", *pss, "-sign", "main.key", "signed"],
        "ES256": ["dgst", "-sha256", "-sign", "curve.key", "signed"],
        "HS256": ["dgst", "-sha256", "-binary", "-hmac", (keys / "main.pem").read_text(), "signed"],
    }.get(header["alg"])
    signature = subprocess.check_output(["openssl", *command], cwd=keys) if command else b""
    if header["alg"] == "ES256":
        # From two integers in DER to two of 32 bytes.
        end = 4 + signature[3]
        signature = b"".join(it[-32:].rjust(32, b"\0") for it in (signature[4:end], signature[end + 2 :]))
    return (signed + b"." + encoded(signature)).decode()


def connect(port: int, password: str, user: str = "ignored") -> pika.BlockingConnection:
    login = pika.PlainCredentials(user, password)
    return pika.BlockingConnection(pika.ConnectionParameters(HOST, port, credentials=login))


def outcomes(port: int, password: str) -> int | dict[str, int]:
    """The reply code of the login, or of each action."""
    try:
        connection = connect(port, password)
    except AMQPConnectionError as error:
        return next(code for code in (403, 530) if f"({code})" in repr(error))
    codes = dict.fromkeys(ACTIONS, 200)
    with connection:
        for name, action in ACTIONS.items():
            channel = connection.channel()
            channel.confirm_delivery()
            try:
                action(channel)
            except ChannelClosedByBroker as error:
                codes[name] = error.reply_code
    return codes


@pytest.mark.parametrize("case", ALIKE)
def test_a_token_may_do_the_same(keys: Path, case: str) -> None:
    password = token(keys, **ALIKE[case])
    assert outcomes(QUORATE_PORT, password) == outcomes(PORT, password)


@pytest.mark.parametrize("case", STRICTER)
def test_quorate_refuses_more(keys: Path, case: str) -> None:
    password = token(keys, **STRICTER[case])
    assert outcomes(QUORATE_PORT, password) == 403 != outcomes(PORT, password)


def test_only_rabbitmq_splits_an_item_within_a_list_of_objects(keys: Path) -> None:
    password = token(keys, teams=[{"roles": ["Former reader"]}])
    assert outcomes(QUORATE_PORT, password) == 530 != outcomes(PORT, password)


@pytest.mark.parametrize("port", [PORT, QUORATE_PORT], ids=["on_rabbitmq", "on_quorate"])
def test_a_secret_is_updated_and_a_password_is_refused(keys: Path, port: int) -> None:
    with pytest.raises(AMQPConnectionError, match="403"):
        connect(port, "guest", "guest")
    expires_at = int(time.time()) + 10
    first = token(keys, scope=ALL, exp=expires_at)
    with suppress(ConnectionClosedByBroker), connect(port, first) as connection:
        connection.update_secret(token(keys, scope=f"{ALL} mq.tag:monitoring"), "renewed")
        wait_for("the first token's expiry", lambda: time.time() > expires_at + 1)
        channel = connection.channel()
        channel.confirm_delivery()
        ACTIONS["publish"](channel)
        with pytest.raises(ConnectionClosedByBroker) as refused:
            connection.update_secret(token(keys, scope=ALL, sub="bob"), "another subject")
    assert refused.value.reply_code == 530


def test_the_management_api_takes_a_bearer(keys: Path) -> None:
    headers = {"Authorization": f"Bearer {token(keys, scope='mq.tag:administrator')}"}
    api = f"http://{HOST}:{management_port(QUORATE_PORT)}/api"
    assert requests.put(f"{api}/vhosts/new", headers=headers, timeout=60).status_code == 201
    own = requests.get(f"{api}/whoami", headers=headers, timeout=60).json()
    assert own == {"name": "ann", "tags": ["administrator"], "is_internal_user": False}
