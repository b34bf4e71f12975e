//! Parsers for the values of flags.

use std::ops::Range;
use std::time::Duration;

use jepsen::run::faults::FaultScenario;
use jepsen::siege::Attack;
use jepsen::workload::Kind;
use test_support::operator::Action;

pub fn seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse::<u64>().ok()?..to.parse::<u64>().ok()?));
    range.filter(|range| !range.is_empty()).ok_or_else(|| "expected FROM..TO, with FROM below TO".to_owned())
}

pub fn cluster_size(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|size| matches!(size, 1 | 3)).ok_or_else(|| "expected 1 or 3".to_owned())
}

pub fn action(name: &str) -> Result<Action, String> {
    let names = || Action::ALL.iter().map(|action| action.name()).collect::<Vec<_>>().join(", ");
    Action::ALL
        .iter()
        .copied()
        .find(|action| action.name() == name)
        .ok_or_else(|| format!("expected one of: {}", names()))
}

pub fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub fn workload(name: &str) -> Result<Kind, String> {
    let names = || Kind::ALL.map(Kind::name).join(", ");
    Kind::of(name).ok_or_else(|| format!("unknown workload; expected one of: all, {}", names()))
}

pub fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 =
        number.parse().map_err(|_| "expected a whole number followed by s, m or h, such as 90s".to_owned())?;
    match unit {
        "" | "s" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(60 * number)),
        "h" => Ok(Duration::from_secs(3600 * number)),
        _ => Err("expected a whole number followed by s, m or h, such as 90s".into()),
    }
}

pub fn attack(name: &str) -> Result<Attack, String> {
    let names = || Attack::ALL.map(Attack::name).join(", ");
    Attack::of(name).ok_or_else(|| format!("expected one of: {}", names()))
}

pub fn situation(name: &str) -> Result<FaultScenario, String> {
    let names = || FaultScenario::ALL.map(FaultScenario::name).join(", ");
    FaultScenario::ALL.into_iter().find(|one| one.name() == name).ok_or_else(|| format!("expected one of: {}", names()))
}
