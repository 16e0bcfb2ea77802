//! The rules hold in every scenario, and each clause of them is needed.
//!
//! Both tests go through the whole list, so no scenario and no clause can be forgotten. What they searched is printed
//! (`--nocapture`).

use std::collections::BTreeSet;

use ashlar_model::Model;
use ashlar_model::clauses::{Clause, Clauses};
use ashlar_model::explore::explore;
use ashlar_model::scenarios::{self, Scenario};

#[test]
fn with_all_clauses_no_scenario_has_a_violation() {
    let mut broken = Vec::new();
    let mut states = 0;
    for Scenario { name, bounds } in scenarios::all() {
        let clauses = Clauses::EVERY;
        let found = explore(&Model { clauses, bounds });
        println!(
            "{name:28} {:8} states, up to {:2} steps",
            found.states, found.depth
        );
        states += found.states;
        if let Some(example) = found.counter_example {
            broken.push(format!(
                "{name}: {}\n{}",
                example.violation,
                numbered(&example.history)
            ));
        } else if !found.exhausted {
            broken.push(format!("{name}: not searched to its end"));
        }
    }
    println!("{states} states in all");
    assert!(broken.is_empty(), "\n{}", broken.join("\n"));
}

#[test]
fn without_any_one_clause_its_scenario_has_a_violation() {
    let mut needless = Vec::new();
    for &clause in Clause::ALL {
        let scenario = scenarios::named(clause.scenario());
        let Some(Scenario { name, bounds }) = scenario else {
            needless.push(format!(
                "{}: there is no scenario {}",
                clause.name(),
                clause.scenario()
            ));
            continue;
        };
        let clauses = Clauses::EVERY.without(clause);
        let found = explore(&Model { clauses, bounds });
        match found.counter_example {
            None => needless.push(format!(
                "{}: nothing happens without it in {name}",
                clause.name()
            )),
            Some(example) => {
                let steps = example.history.len();
                println!(
                    "{:26} {steps:2} steps: {}",
                    clause.name(),
                    example.violation
                );
                // Each step of a shortest path is one of the search.
                assert_eq!(steps, found.depth, "{}", clause.name());
            }
        }
    }
    assert!(needless.is_empty(), "\n{}", needless.join("\n"));
}

#[test]
fn a_write_that_is_resent_after_a_crash_needs_each_condition_of_w14() {
    use ashlar_model::w14_resend::{Condition, counter_example};

    assert_eq!(counter_example(None), None);
    for condition in Condition::ALL {
        let history = counter_example(Some(condition));
        println!("{condition:?}: {history:?}");
        assert!(history.is_some(), "nothing happens without {condition:?}");
    }
}

#[test]
fn names_are_unique() {
    let clauses: BTreeSet<&str> = Clause::ALL.iter().map(|clause| clause.name()).collect();
    assert_eq!(clauses.len(), Clause::ALL.len());
    let all = scenarios::all();
    let names: BTreeSet<&str> = all.iter().map(|scenario| scenario.name).collect();
    assert_eq!(names.len(), all.len());
    // One that shows nothing would only cost time, unless it is there to put things together.
    for scenario in &all {
        let shows = Clause::ALL
            .iter()
            .any(|clause| clause.scenario() == scenario.name);
        assert!(
            shows || scenario.name.starts_with("all-"),
            "{} shows no clause",
            scenario.name
        );
    }
}

#[test]
fn a_counter_example_reads_as_a_history() {
    let Some(Scenario { bounds, .. }) = scenarios::named("writes") else {
        panic!("there is no scenario of writes");
    };
    let clauses = Clauses::EVERY.without(Clause::ReadWaits);
    let found = explore(&Model { clauses, bounds });
    let Some(example) = found.counter_example else {
        panic!("a read of a write in flight is harmless");
    };
    let told = "\
1. client A writes version 1.1
2. replica 1 gets write 1.1 of client A, and answers; it had nothing
3. client A reads 1.1 at replica 1
4. client A reads nothing at replica 2
";
    assert_eq!(numbered(&example.history), told);
    assert_eq!(
        example.violation,
        "a read is older than a write that was acknowledged or read before"
    );
}

fn numbered(history: &[String]) -> String {
    let lines = history.iter().enumerate();
    lines
        .map(|(index, sentence)| format!("{}. {sentence}\n", index + 1))
        .collect()
}
