//! Reads a rule with a verdict map (`vmap`, nft(8)) as one plain rule for each element of the map.

use std::borrow::Cow;

use super::NftTable;

/// Larger maps, such as kube-proxy's, stay unread.
const MAX_ELEMENTS: usize = 1024;

impl<'a> NftTable<'a> {
    /// The rules of a chain. A `vmap` remains only where the map cannot be read.
    pub(super) fn plain_rules(&self, chain: &str) -> impl Iterator<Item = Cow<'_, [&'a str]>> {
        let rules = self.chains.get(chain).into_iter().flat_map(|chain| &chain.rules);
        rules.flat_map(|rule| match self.expand(rule) {
            Some(expanded) => expanded.into_iter().map(Cow::Owned).collect(),
            None => vec![Cow::Borrowed(&rule[..])],
        })
    }

    fn expand(&self, rule: &[&'a str]) -> Option<Vec<Vec<&'a str>>> {
        let at = rule.iter().position(|token| *token == "vmap")?;
        let conditions = &rule[..at];
        // The parts of a concatenated key would have to become conditions of their own.
        if conditions.contains(&".") {
            return None;
        }

        let elements = match &rule[at + 1..] {
            ["{", elements @ ..] => elements,
            [name, ..] => {
                let body = self.maps.get(name.strip_prefix('@')?)?;
                body.iter().position(|token| *token == "elements").map_or(Some(&[][..]), |at| body.get(at + 3..))?
            }
            [] => return None,
        };

        let mut rest = elements.split(|token| *token == "}").next()?;
        let mut expanded = Vec::new();
        while !rest.is_empty() && expanded.len() < MAX_ELEMENTS {
            let (key, verdict, after) = match rest {
                [key, ":", verb @ ("jump" | "goto"), to, after @ ..] => {
                    (key, vec![*verb, to.trim_end_matches(',')], after)
                }
                [key, ":", verb, after @ ..] => (key, vec![verb.trim_end_matches(',')], after),
                _ => return None,
            };
            expanded.push([conditions, &[*key], &verdict].concat());
            rest = after;
        }
        rest.is_empty().then_some(expanded)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tables;

    /// As Docker's nftables back end writes it, shortened.
    const LISTING: &str = r#"table ip docker-bridges {
	map jumps {
		type ifname : verdict
		elements = { "br-1" : jump in__br-1,
			     "docker0" : drop }
	}
	map empty {
		type ifname : verdict
	}
	chain forward {
		oifname vmap @jumps
		iifname vmap @empty
		ct state vmap { invalid : drop, related : goto other } comment "states"
		ip saddr . ip daddr vmap @jumps
		iifname vmap @absent
	}
}"#;

    #[test]
    fn each_element_becomes_a_rule_and_an_unreadable_map_stays() {
        let rules: Vec<String> = tables(LISTING)[0].plain_rules("forward").map(|rule| rule.join(" ")).collect();
        let expected = [
            "oifname br-1 jump in__br-1",
            "oifname docker0 drop",
            "ct state invalid drop",
            "ct state related goto other",
            "ip saddr . ip daddr vmap @jumps",
            "iifname vmap @absent",
        ];
        assert_eq!(rules, expected);
    }
}
