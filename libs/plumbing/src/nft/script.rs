//! The script of some nft tables. One that lists every container is written in full only when the tables are replaced.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use crate::desired::VethAttachment;

type ScriptWriter = Arc<dyn Fn(&[VethAttachment]) -> String + Send + Sync>;

/// Input for `nft -f` that replaces some tables.
#[derive(Clone)]
pub(crate) enum NftScript {
    /// The text itself.
    Text(String),
    /// Containers' links, and the function that writes the text for any selection of them.
    PerLink(Arc<[VethAttachment]>, ScriptWriter),
}

impl NftScript {
    /// A script to which each routed link adds elements or chains of its own. Links on a bridge may share theirs.
    pub(crate) fn per_link(
        links: &Arc<[VethAttachment]>,
        write: impl Fn(&[VethAttachment]) -> String + Send + Sync + 'static,
    ) -> Self {
        Self::PerLink(Arc::clone(links), Arc::new(write))
    }

    /// The whole text.
    #[must_use]
    pub(crate) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => text.into(),
            Self::PerLink(links, write) => write(links).into(),
        }
    }

    /// Two texts that differ just as the two scripts do. They leave out the routed links with which both begin and end.
    pub(crate) fn excerpts<'a>(&'a self, other: &'a Self) -> [Cow<'a, str>; 2] {
        let (Self::PerLink(own, write_own), Self::PerLink(theirs, write_theirs)) = (self, other) else {
            return [self.text(), other.text()];
        };
        let (start, end) = common_ends(own, theirs);
        [(own, write_own), (theirs, write_theirs)].map(|(links, write)| {
            let changed = start..links.len() - end;
            let kept = links.iter().enumerate().filter(|(at, link)| changed.contains(at) || link.bridge.is_some());
            write(&kept.map(|(_, link)| link.clone()).collect::<Vec<_>>()).into()
        })
    }
}

/// The number of equal items at the start of two lists, and at the end of the rest.
pub(crate) fn common_ends<T: PartialEq>(one: &[T], other: &[T]) -> (usize, usize) {
    let start = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    (start, one[start..].iter().rev().zip(other[start..].iter().rev()).take_while(|(a, b)| a == b).count())
}

impl<T: AsRef<str> + ?Sized> From<&T> for NftScript {
    fn from(text: &T) -> Self {
        Self::Text(text.as_ref().to_owned())
    }
}

impl PartialEq for NftScript {
    fn eq(&self, other: &Self) -> bool {
        let [own, theirs] = self.excerpts(other);
        own == theirs
    }
}

impl fmt::Debug for NftScript {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(out)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;
    use std::path::Path;

    use super::*;
    use crate::LearnedRoutes;
    use crate::nft::{elements, parts};
    use crate::tables::{guard, shortcut};
    use crate::tests::config;

    /// Links 1 and 3 share a bridge, link 2 is internal, and link 4 is gone.
    fn link(number: u8) -> VethAttachment {
        let is_bridged = [1, 3].contains(&number);
        VethAttachment {
            host_ifname: format!("ov{number}"),
            bridge: is_bridged.then(|| "ob1".to_owned()),
            index: (number != 4).then_some(if is_bridged { 9 } else { 10 + u32::from(number) }),
            addresses: vec![IpAddr::from([10, 42, 1, number]), IpAddr::from([0xfd42, 0, 0, 1, 0, 0, 0, number.into()])],
            siblings: Vec::new(),
            internal: number == 2,
        }
    }

    /// The guard and the shortcut.
    fn scripts(numbers: impl Iterator<Item = u8>, mtu: u32) -> [NftScript; 2] {
        let (links, config) = (numbers.map(link).collect(), || config(Path::new("/nowhere")));
        let host = shortcut::ShortcutInputs { addresses: BTreeSet::new(), mtu, tun_index: 7 };
        [
            NftScript::per_link(&links, move |it| {
                guard::script(&config(), &LearnedRoutes::default(), &[], it, &BTreeSet::new())
            }),
            NftScript::per_link(&links, move |it| shortcut::script(&config(), &LearnedRoutes::default(), it, &host)),
        ]
    }

    #[test]
    fn excerpts_give_the_same_commands_as_whole_scripts() {
        let of = |chosen: u8| scripts((0..5).filter(|bit| chosen >> bit & 1 == 1), 1420);
        for (old, new) in (0..32).flat_map(|old| (0..32).map(move |new| (old, new))) {
            for ((old, new), difference) in of(old).iter().zip(of(new)).zip([elements::difference, parts::difference]) {
                let [before, after] = old.excerpts(&new);
                assert_eq!(difference(&before, &after), difference(&old.text(), &new.text()));
            }
        }
    }

    #[test]
    fn one_more_link_writes_as_much_beside_many_as_beside_few() {
        let written = |beside: u8| {
            let pairs = scripts(10..beside, 1420).into_iter().zip(scripts((10..beside).chain([255]), 1420));
            pairs.map(|(old, new)| old.excerpts(&new).concat()).collect::<String>()
        };
        assert_eq!(written(250), written(11));
    }

    #[test]
    fn scripts_with_the_same_links_differ_by_the_rest() {
        assert_eq!(scripts(0..9, 1420), scripts(0..9, 1420));
        assert_ne!(scripts(0..9, 1420), scripts(0..9, 1280));
    }
}
