use super::*;

fn time(text: &str) -> Timestamp {
    Timestamp(
        text.parse::<jiff::Timestamp>()
            .unwrap()
            .as_millisecond()
            .cast_unsigned(),
    )
}

fn next_three(expression: &str, zone: &str, since: &str) -> Vec<String> {
    let timing = cron_timing(expression, zone).unwrap();
    let times = upcoming(&timing, Next::After(time(since)), 3);
    times.into_iter().map(|at| local_text(&timing, at)).collect()
}

fn refusal(expression: &str, zone: &str) -> String {
    let now = time("2027-01-01T00:00:00Z");
    let first = cron_timing(expression, zone)
        .and_then(|timing| Calendar::new(&timing, now))
        .and_then(|calendar| calendar.first_after(now).ok_or_else(never_occurs));
    first.unwrap_err().to_string()
}

#[test]
fn a_fixed_time_occurs_once_on_the_days_of_clock_changes() {
    assert_eq!(
        next_three("30 2 * * *", "Europe/Berlin", "2027-03-27T00:00:00Z"),
        [
            "2027-03-27T02:30:00+01:00",
            "2027-03-28T03:00:00+02:00",
            "2027-03-29T02:30:00+02:00"
        ]
    );
    assert_eq!(
        next_three("30 2 * * *", "Europe/Berlin", "2027-10-30T00:00:00Z"),
        [
            "2027-10-30T02:30:00+02:00",
            "2027-10-31T02:30:00+02:00",
            "2027-11-01T02:30:00+01:00"
        ]
    );
}

#[test]
fn a_wildcard_follows_the_clock() {
    assert_eq!(
        next_three("30 * * * *", "Europe/Berlin", "2027-03-28T00:00:00Z"),
        [
            "2027-03-28T01:30:00+01:00",
            "2027-03-28T03:30:00+02:00",
            "2027-03-28T04:30:00+02:00"
        ]
    );
    assert_eq!(
        next_three("30 * * * *", "Europe/Berlin", "2027-10-31T00:00:00Z"),
        [
            "2027-10-31T02:30:00+02:00",
            "2027-10-31T02:30:00+01:00",
            "2027-10-31T03:30:00+01:00"
        ]
    );
}

#[test]
fn expressions_are_read_as_people_write_them() {
    let times = |expression| next_three(expression, " europe/berlin", "2027-01-01T00:00:00Z");
    for (usual, others) in [
        (
            "0 0 * * 0",
            &[
                "@weekly",
                "0 0 * * 7",
                "0 0 * * Sunday",
                " 0\t0  ? * SUN ",
                "0 0 0 * * sun",
            ][..],
        ),
        (
            "0 9 * 9 2-4",
            &["00 09 * Sept tues-thurs", "0 9 * september Tuesday,wed,THU"],
        ),
        ("0 0 * * *", &["@daily", "@Midnight"]),
        ("5-59/10 * * * *", &["5/10 * * * *"]),
    ] {
        assert_eq!(times(usual).len(), 3, "{usual}");
        for other in others {
            assert_eq!(times(other), times(usual), "{other}");
        }
    }
}

#[test]
fn both_day_fields_must_match_only_if_one_starts_with_a_star() {
    let days = |expression| {
        let times = next_three(expression, "", "2027-01-01T12:00:00Z");
        Vec::from_iter(times.iter().map(|time| time[5..10].to_owned()))
    };
    assert_eq!(days("0 0 5 * mon"), ["01-04", "01-05", "01-11"]);
    assert_eq!(days("0 0 */2 * mon"), ["01-11", "01-25", "02-01"]);
}

#[test]
fn a_refusal_says_what_is_wrong() {
    for (expression, zone, expected) in [
        ("0 0 30 2 *", "", "never fires"),
        ("* 2 25-31 3 */7", "Europe/Berlin", "never fires"),
        ("30 2 * *", "", "has 4"),
        ("0 0 0 1 1 * 2030", "", "has 7"),
        ("", "", "has 0"),
        ("60 * * * *", "", "as in '30 2 * * mon-fri'"),
        ("*/0 * * * *", "", "cron: "),
        ("0 0 * * mönday", "", "cron: "),
        ("@reboot", "", "the shortcuts are"),
        ("@daily", "Berlin", "such as Europe/Berlin"),
        ("@daily", "../../etc/passwd", "not a known time zone"),
        ("@daily", "localtime", "not a known time zone"),
    ] {
        let error = refusal(expression, zone);
        assert!(error.contains(expected), "{expression}: {error}");
    }
}

#[test]
fn an_interval_counts_from_a_whole_second() {
    let times = |ms, since| upcoming(&Timing::Every(Millis(ms)), Next::After(Timestamp(since)), 2);
    assert_eq!(times(60_000, 7_450), [67_000, 127_000].map(Timestamp));
    assert_eq!(times(200, 7_400), [7_600, 7_800].map(Timestamp));
}

#[test]
fn after_an_outage_the_latest_occurrence_is_due() {
    let due = time("2027-01-01T00:00:00Z");
    let latest = |timing: Timing, now| {
        let (planned, missed) = Calendar::new(&timing, due).unwrap().latest(due, time(now));
        (utc_text(planned), missed)
    };
    let hourly = || cron_timing("@hourly", "").unwrap();
    let expected = |text: &str, missed| (text.to_owned(), missed);
    assert_eq!(
        latest(hourly(), "2027-01-01T00:59:59.999Z"),
        expected("2027-01-01T00:00:00.000Z", 0)
    );
    assert_eq!(
        latest(hourly(), "2027-01-01T03:00:00Z"),
        expected("2027-01-01T03:00:00.000Z", 3)
    );
    assert_eq!(
        latest(hourly(), "2030-06-01T07:30:00Z"),
        expected("2030-06-01T07:00:00.000Z", 100)
    );
    assert_eq!(
        latest(Timing::Every(Millis(1_000)), "2027-01-02T00:00:00.999Z"),
        expected("2027-01-02T00:00:00.000Z", 86_400)
    );
}

/// `tests/interop/cron_cases.py` writes the cases: an expression, a zone, a start and the next times, in milliseconds.
#[test]
#[ignore = "needs Python; run it with `just cron-oracle`"]
fn the_times_are_those_of_cronsim() {
    let cases = std::fs::read_to_string(std::env::var("QUORATE_CRON_CASES").unwrap()).unwrap();
    let cases: Vec<(String, String, u64, Vec<u64>)> = serde_json::from_str(&cases).unwrap();
    assert!(!cases.is_empty());
    let mut differences = Vec::new();
    for (expression, zone, since, expected) in cases {
        let (timing, since) = (cron_timing(&expression, &zone).unwrap(), Timestamp(since));
        let ours = upcoming(&timing, Next::After(since), expected.len().max(1));
        let expected: Vec<_> = expected.into_iter().map(Timestamp).collect();
        let texts = |times: &[Timestamp]| Vec::from_iter(times.iter().map(|at| local_text(&timing, *at)));
        if ours != expected {
            let [since, ours, expected] = [&[since][..], &ours, &expected].map(texts);
            differences.push(format!(
                "{expression} in {zone} after {since:?}:\n {ours:?}\n {expected:?}"
            ));
        }
    }
    assert!(
        differences.is_empty(),
        "{} differ:\n{}",
        differences.len(),
        differences.join("\n")
    );
}
