//! The difference between two scripts of one table, chain by chain and set by set.
//!
//! A container that comes or goes changes a few chains of a table that may have hundreds. The others keep their counters, and sets
//! keep the elements that packets have added.

use std::collections::BTreeMap;

use crate::nft::elements::change_set;

/// A table as the scripts write it.
struct ScriptTable<'a> {
    /// Its family and name.
    name: &'a str,
    /// The line of each set or map, by its kind and name.
    sets: BTreeMap<(&'a str, &'a str), &'a str>,
    chains: BTreeMap<&'a str, ScriptChain<'a>>,
}

#[derive(Default, PartialEq)]
struct ScriptChain<'a> {
    /// The line that puts it at a hook.
    hook: Option<&'a str>,
    rules: Vec<&'a str>,
}

/// The commands that turn the table of one script into that of another; `None` where the table must be replaced.
pub(crate) fn difference(old: &str, new: &str) -> Option<String> {
    let (old, new) = (ScriptTable::parse(old)?, ScriptTable::parse(new)?);
    let table = Some(new.name).filter(|name| *name == old.name)?;
    let mut text = String::new();
    // Chains and sets are made before anything names them, and deleted when nothing does any more.
    let changed: Vec<_> = new.chains.iter().filter(|(name, chain)| old.chains.get(*name) != Some(chain)).collect();
    for &(name, chain) in &changed {
        match (old.chains.get(name), chain.hook) {
            (Some(before), hook) if before.hook != hook => return None,
            (Some(_), _) => command(&mut text, format_args!("flush chain {table} {name}")),
            (None, Some(hook)) => command(&mut text, format_args!("add chain {table} {name} {{ {hook} }}")),
            (None, None) => command(&mut text, format_args!("add chain {table} {name}")),
        }
    }
    for (key @ (kind, _), after) in &new.sets {
        match old.sets.get(key) {
            Some(before) if before == after => {}
            Some(before) => change_set(&mut text, table, before, after)?,
            None => command(&mut text, format_args!("add {kind} {table}{}", after.strip_prefix(kind)?)),
        }
    }
    for (name, chain) in changed {
        chain.rules.iter().for_each(|rule| command(&mut text, format_args!("add rule {table} {name} {rule}")));
    }
    let gone: Vec<_> = old.chains.keys().filter(|name| !new.chains.contains_key(*name)).collect();
    for name in &gone {
        // Some kernels have deleted a chain with its device already.
        command(&mut text, format_args!("add chain {table} {name}\nflush chain {table} {name}"));
    }
    for (kind, name) in old.sets.keys().filter(|key| !new.sets.contains_key(*key)) {
        command(&mut text, format_args!("delete {kind} {table} {name}"));
    }
    gone.iter().for_each(|name| command(&mut text, format_args!("delete chain {table} {name}")));
    Some(text)
}

fn command(text: &mut String, args: std::fmt::Arguments<'_>) {
    text.push_str(&args.to_string());
    text.push('\n');
}

impl<'a> ScriptTable<'a> {
    fn parse(script: &'a str) -> Option<Self> {
        let mut lines = script.lines().map(str::trim);
        let name = lines.find_map(|line| line.strip_prefix("table ")?.strip_suffix(" {"))?;
        let (mut sets, mut chains) = (BTreeMap::new(), Vec::new());
        loop {
            let line = lines.next()?;
            let mut args = line.split(' ');
            match (args.next()?, args.next()) {
                ("}", None) => {
                    return lines.next().is_none().then(|| Self { name, sets, chains: chains.into_iter().collect() });
                }
                (kind @ ("set" | "map"), Some(name)) => drop(sets.insert((kind, name), line)),
                ("chain", Some(name)) => {
                    let mut body = lines.by_ref().take_while(|line| *line != "}").peekable();
                    let hook = body.next_if(|line| line.starts_with("type "));
                    chains.push((name, ScriptChain { hook, rules: body.collect() }));
                }
                _ => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::run;

    fn script(parts: &[&str]) -> String {
        format!("table inet t\ndelete table inet t\ntable inet t {{\n{}\n}}\n", parts.join("\n"))
    }

    fn external_port(priority: u8, rule: &str) -> String {
        format!("chain input {{\ntype filter hook input priority {priority}; policy accept;\n{rule}\n}}")
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn table_changed_in_parts_equals_one_loaded_whole_and_what_stays_is_not_touched() {
        const STAYS: &str = "chain stays {\ntcp dport 9 drop\n}";
        let one = script(&[
            "set old { type ipv4_addr; elements = { 10.0.0.1 } }",
            "map way { type ipv4_addr : verdict; elements = { 10.0.0.1 : goto first } }",
            STAYS,
            "chain first {\nip saddr @old drop\n}",
            &external_port(0, "ip daddr vmap @way"),
        ]);
        let other = script(&[
            "set young { type ipv4_addr; elements = { 10.0.0.2 } }",
            "map way { type ipv4_addr : verdict; elements = { 10.0.0.2 : goto later } }",
            STAYS,
            "chain later {\nip saddr @young accept\n}",
            &external_port(0, "ip saddr vmap @way"),
        ]);
        crate::tests::host::on_host(|_| async move {
            let load = |script: &str| {
                let output = run(&["-f", "-"], script).unwrap();
                assert!(output.status.success(), "{script}{}", String::from_utf8_lossy(&output.stderr));
                let listing = String::from_utf8(run(&["list", "ruleset"], "").unwrap().stdout).unwrap();
                let mut lines: Vec<String> = listing.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            for (from, to) in [(&one, &other), (&other, &one)] {
                let (whole, changes) = (load(to), difference(from, to).unwrap());
                assert!(!changes.contains("stays"), "{changes}");
                assert_ne!(load(from), whole);
                assert_eq!(load(&changes), whole);
            }
        });
    }

    #[test]
    fn another_hook_or_an_unknown_part_has_the_table_replaced() {
        let base = script(&[&external_port(0, "accept")]);
        assert_eq!(difference(&base, &base).as_deref(), Some(""));
        assert_eq!(difference(&base, &script(&[&external_port(1, "accept")])), None);
        assert_eq!(difference(&base, &script(&["counter c { }", &external_port(0, "accept")])), None);
        assert_eq!(difference(&base, &format!("{base}table arp t {{\n}}\n")), None);
    }
}
