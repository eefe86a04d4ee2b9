//! The format of scenarios and transcripts.
//!
//! A line that starts with `>` is a command: `call REQUEST`, `query REQUEST` or `advance MILLISECONDS`. The lines after
//! it are what it does: `reply TEXT` or `FAILURE_CODE DETAIL`, then each `event TOPIC PAYLOAD`, then each `log TEXT`.
//! In a scenario, `…` matches any text, and `reply <new>` matches a reply that no earlier command had.
//!
//! A call after `>>` joins the block of the previous call, and so runs in the same instance. The events and logs of a
//! block follow its last call.
//!
//! The service has the destinations `payments` and `mail`. These commands play its callers, destinations and operator:
//!
//! ```text
//! as ROLE [NAME]               sets the caller of later calls and queries
//! as user ISSUER#SUB [CLAIMS]  makes that caller a user, and `as guest` a guest
//! schedules                    lists those that are set: schedule NAME CRON ZONE
//! fire NAME MILLISECONDS       runs a schedule: a driver by its name, and the real host by letting that time pass
//! messages                     lists the ready ones: message ID DESTINATION METHOD [PATH] [header=VALUE] [BODY]
//! answer ID STATUS [BODY]      answers a message, with the header `x-mock: yes`
//! fail ID REASON               gives up after an attempt that may have acted
//! unsent ID REASON             gives up after an attempt that did not arrive
//! lose ID                      makes an attempt whose response is lost
//! begin ID                     begins an attempt, which one of the four commands above ends
//! backfills                    lists the running ones, which proceed in `advance`: backfill NAME
//! trap                         shows the log's last trap, if it is new: `HANDLER: CAUSE`, then each `at FRAME`
//! describe calls|queries NAME  gives `route REQUEST -> REPLY`; a driver prints `description JSON` instead
//! ```

/// A command and what it does.
#[derive(Clone, Debug)]
pub struct Step {
    pub command: String,
    pub joins_block: bool,
    pub output: Vec<String>,
}

/// Ignores comments, empty lines and text before the first command.
pub fn parse(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in text.lines().map(str::trim_end).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(command) = line.strip_prefix("> ").or(line.strip_prefix(">> ")) {
            steps.push(Step { command: command.to_owned(), joins_block: line.starts_with(">>"), output: Vec::new() });
        } else if let Some(step) = steps.last_mut() {
            step.output.push(line.to_owned());
        }
    }
    steps
}

/// Describes each difference.
pub fn compare(expected: &[Step], actual: &[Step]) -> Vec<String> {
    if expected.is_empty() || expected.len() != actual.len() {
        return vec![format!("{} of {} commands ran", actual.len(), expected.len())];
    }
    let mut differences = Vec::new();
    for (index, (wanted, step)) in expected.iter().zip(actual).enumerate() {
        let is_new = |line: &String| actual[..index].iter().all(|earlier| !earlier.output.contains(line));
        let fits = |(pattern, line): (&String, &String)| match pattern.as_str() {
            "reply <new>" => line.starts_with("reply ") && is_new(line),
            pattern => matches(pattern, line.trim_end()),
        };
        if wanted.output.len() != step.output.len() || !wanted.output.iter().zip(&step.output).all(fits) {
            let (wanted, got) = (wanted.output.join(" | "), step.output.join(" | "));
            differences.push(format!("{}\n  expected: {wanted}\n  got:      {got:.500}", step.command));
        }
    }
    differences
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('…') else { return pattern == text };
    let Some(rest) = text.strip_prefix(start) else { return false };
    (0..=rest.len()).filter_map(|skipped| rest.get(skipped..)).any(|rest| matches(pattern, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_difference_is_found() {
        let scenario = parse("# comment\n> call a\nreply é…z\n\n> call b\nreply <new>\nlog x\n");
        let good = "> call a\nreply éyz\n> call b\nreply 2\nlog x\n";
        assert_eq!(compare(&scenario, &parse(good)), [""; 0]);
        let changes =
            [("yz", "zy"), ("2", "éyz"), ("reply 2", "trapped"), ("log x", ""), ("> call b", ""), ("x", "xx")];
        for (from, to) in changes {
            assert_eq!(compare(&scenario, &parse(&good.replace(from, to))).len(), 1, "{from}");
        }
    }
}
