//! Code that uses the released names of renamed types still compiles.
#![allow(deprecated, clippy::enum_glob_use)]

use std::assert_matches;

use quorate_client::{Commit, Delivery, Held, Operated, Settling, Sought, Traced};

#[test]
fn variants_are_built_matched_and_imported() {
    use Sought::*;
    use quorate_client::Held::Token;
    use quorate_client::Traced::Header;

    let sought: Sought = Node("a:7400".to_owned());
    assert_matches!(sought, Sought::Node(_));
    assert_ne!(Leader, Sought::Any);

    let held: Held<'_> = Token("token".to_owned());
    assert_matches!(held, Held::Token(_));

    let (name, value) = ("name".to_owned(), "value".to_owned());
    assert_matches!(Header { name, value }, Traced::Header { .. });
    assert_eq!(Traced::from("5-0"), Traced::MessageId("5-0".to_owned()));
}

#[test]
fn structs_are_built_destructured_and_returned() {
    let operated = Operated {
        commit: Commit::default(),
        ..Operated::default()
    };
    let Operated { results, .. } = operated;
    assert!(results.is_empty());

    let _: fn(Delivery) -> Settling = |delivery| delivery.ack();
}
