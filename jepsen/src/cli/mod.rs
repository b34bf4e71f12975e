//! The command line. This file passes each subcommand to its runner.

mod arguments;
pub mod commands;
mod examples;
mod host;
mod stored;
mod values;
pub mod workloads;

use std::time::Duration;

use jepsen::doctor;
use jepsen::nemesis::impostor;
use jepsen::nemesis::schedule::Kind as Nemesis;
use jepsen::report::Verdict;
use jepsen::run::faults::FaultScenario;
use jepsen::run::{crash, endurance, faults, migrate, pressure, prove, recovery, repair, suite};
use jepsen::siege::{self, Attack};
use jepsen::target::Template;

use self::arguments::rules;
use self::commands::{Command, EnduranceArgs, SuiteName};
use self::host::{move_into_namespace, supported};
use self::stored::{check_again, export_run, replay, report, shrink_run};
use self::workloads::run_workloads;

/// Default workload duration of each endurance run.
const ENDURANCE_EACH: Duration = Duration::from_secs(60);
/// Number of watchers in each endurance run.
const ENDURANCE_READERS: usize = 50;

pub async fn run(command: Command) -> anyhow::Result<Verdict> {
    match command {
        Command::PowerCut { crash, cuts, dirs, lying_sync } => {
            let options = crash.options(cuts)?;
            let power = Some(rules(dirs, &options.template));
            crash::run(crash::Options { power, lying_sync, ..options }).await
        }
        Command::Kill { crash, kills } => crash::run(crash.options(kills)?).await,
        Command::Faults { target, only, out } => {
            let template = target.template()?;
            let situations = if only.is_empty() { FaultScenario::ALL.to_vec() } else { only };
            faults::run(template, &situations, out).await
        }
        Command::Operator { args } => {
            let is_verbose = args.verbose;
            jepsen::run::operator::run(args.options()?, is_verbose, None).await
        }
        Command::Repair { args } => {
            move_into_namespace()?;
            repair::run(args.options()?).await
        }
        Command::Migrate { args } => migrate::run(args.options()?).await,
        Command::Run { run } => run_workloads(run).await,
        Command::Suite { suite, target, only, tls, seed, dirs, out, each, overtime, endurance } => {
            let is_fixed = matches!(suite, SuiteName::Smoke | SuiteName::Nightly);
            anyhow::ensure!(is_fixed || overtime.is_none(), "--overtime applies only to the smoke and nightly suites");
            move_into_namespace()?;
            let template = Template { tls, ..target.template()? };
            let directories = rules(dirs, &template);
            let suite = match suite {
                SuiteName::Smoke => suite::Suite::Smoke,
                SuiteName::Nightly => suite::Suite::Nightly,
                SuiteName::Pressure => {
                    return pressure::run(pressure::Options { template, only, seed, each, out }).await;
                }
                SuiteName::Recovery => {
                    anyhow::ensure!(each.is_none(), "--each does not apply to the recovery suite");
                    return recovery::run(recovery::Options { template, only, seed, out }).await;
                }
                SuiteName::Endurance => {
                    let mut supported = supported(&template);
                    anyhow::ensure!(only.is_empty(), "--only does not apply to the endurance suite");
                    let EnduranceArgs { time, members, clients, rate, self_heal } = endurance;
                    if self_heal {
                        // These two do by hand what the leader now does, and would race with it.
                        supported.retain(|kind| !matches!(kind, Nemesis::Member | Nemesis::Ghost));
                        supported.extend(Nemesis::SELF_HEAL);
                    }
                    let time =
                        time.ok_or_else(|| anyhow::anyhow!("the endurance suite requires --time, such as --time 90m"))?;
                    let each = each.unwrap_or(ENDURANCE_EACH);
                    let readers = ENDURANCE_READERS;
                    return endurance::run(endurance::Options {
                        template,
                        seed,
                        time,
                        each,
                        members,
                        clients,
                        rate,
                        readers,
                        directories,
                        supported,
                        out,
                    })
                    .await;
                }
            };
            let supported = supported(&template);
            suite::run(suite::Options { suite, only, template, seed, directories, supported, each, overtime, out })
                .await
        }
        Command::Prove { only, binary, etcd, etcd_3_5_0, etcd_3_5_1, good, bad, out, list } => {
            let mutants = || jepsen::locate::in_checkout("target/mutants/debug/kelson");
            let binary = binary.unwrap_or_else(mutants);
            let good = if good || bad { Some(good) } else { None };
            let options = prove::Options { only, binary, etcd, etcd_3_5_0, etcd_3_5_1, good, out };
            if list {
                options.cases().iter().for_each(|case| println!("{case}"));
                return Ok(Verdict::Valid);
            }
            move_into_namespace()?;
            prove::run(options).await
        }
        Command::Report { dirs, json, html } => report(&dirs, json, html.as_deref()),
        Command::Replay { dir, times } => replay(&dir, times).await,
        Command::Shrink { dir, tries, budget, out } => shrink_run(&dir, tries, budget, out).await,
        Command::Check { dir } => check_again(&dir),
        Command::Export { dir, edn, porcupine } => export_run(&dir, edn, porcupine),
        Command::Siege { endpoint, only, together, time, pid } => {
            let attacks = if only.is_empty() { Attack::ALL.to_vec() } else { only };
            siege::run(siege::Options { server: endpoint, attacks, together, time, pid }).await
        }
        Command::BenchCheckers { ops } => {
            jepsen::check::bench::run(ops);
            Ok(Verdict::Valid)
        }
        Command::Impostor { address } => {
            impostor::serve(&address)?;
            Ok(Verdict::Valid)
        }
        Command::Attack { server, attack, milliseconds } => {
            siege::attack(server, attack, Duration::from_millis(milliseconds)).await?;
            Ok(Verdict::Valid)
        }
        Command::Doctor => Ok(doctor::run()),
    }
}
