//! Hosts on a simulated link, under virtual time.

use super::*;

const STEP: Duration = Duration::from_millis(10);
const CLIENT: MacAddress = MacAddress([2, 0, 0, 0, 0, 200]);
const NON_MEMBER: MacAddress = MacAddress([2, 0, 0, 0, 0, 201]);

struct Host {
    announcer: EdgeAnnouncer,
    /// Frames pass between hosts on the same side. The client and the non-member are on side 0.
    side: u8,
    is_running: bool,
}

struct Link {
    address: IpAddr,
    hosts: Vec<Host>,
    now: Instant,
    has_non_member: bool,
    /// Every so many frames one is lost.
    loses_every: usize,
    sent: usize,
    /// What the client's cache has, and who has answered it.
    cached: Option<MacAddress>,
    answers: Vec<MacAddress>,
}

fn mac(host: usize) -> MacAddress {
    MacAddress([2, 0, 0, 0, 0, host as u8])
}

impl Link {
    /// Hosts that claim addresses in the order of their numbers.
    fn new(count: usize, address: &str) -> Self {
        let now = Instant::now();
        let host =
            |n: usize| Host { announcer: EdgeAnnouncer::new(HostId([n as u8; 16]), now), side: 0, is_running: true };
        let (address, hosts) = (address.parse().unwrap(), (0..count).map(host).collect());
        let loses_every = usize::MAX;
        let mut link = Self {
            address,
            hosts,
            now,
            has_non_member: false,
            loses_every,
            sent: 0,
            cached: None,
            answers: Vec::new(),
        };
        (0..count).for_each(|n| link.tell(n, n as u8, count as u8 - 1));
        link
    }

    fn elected(count: usize) -> Self {
        let mut link = Self::new(count, "192.0.2.80");
        link.run(2000);
        assert_eq!(link.announcers(), [0]);
        (1..count).for_each(|n| link.tell(n, n as u8 - 1, count as u8 - 1));
        link
    }

    fn tell(&mut self, host: usize, turn: u8, reach: u8) {
        let desired = [(self.address, AddressCandidacy { link: 1, mac: mac(host), turn })].into();
        self.hosts[host].announcer.set_candidacies(&desired, reach, self.now);
    }

    fn announcers(&self) -> Vec<usize> {
        let announces =
            |host: &Host| host.announcer.statuses().any(|(_, it)| matches!(it, AnnouncerStatus::Announcing { .. }));
        (0..self.hosts.len()).filter(|n| self.hosts[*n].is_running && announces(&self.hosts[*n])).collect()
    }

    fn carry(&mut self, side: u8, frame: NeighbourFrame) {
        self.sent += 1;
        if self.sent.is_multiple_of(self.loses_every) {
            return;
        }
        let frame = NeighbourFrame::parse(&frame.emit()).unwrap();
        let reaches = |mac| frame.to.is_none_or(|to| to == mac);
        for (n, host) in self.hosts.iter_mut().enumerate() {
            if host.is_running && host.side == side && reaches(mac(n)) {
                host.announcer.handle_frame(1, &frame, self.now);
            }
        }
        match frame.kind {
            _ if side != 0 => {}
            FrameKind::Request { source } if self.has_non_member && reaches(NON_MEMBER) => {
                let (kind, to) = (FrameKind::Reply { to: source }, Some(frame.from));
                self.carry(0, NeighbourFrame { kind, from: NON_MEMBER, to, tag: None, ..frame });
            }
            FrameKind::Reply { .. } if frame.to == Some(CLIENT) => self.answers.push(frame.from),
            FrameKind::Announcement => self.cached = Some(frame.from),
            _ => {}
        }
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / STEP.as_millis() as u64 {
            self.now += STEP;
            for n in 0..self.hosts.len() {
                let host = &mut self.hosts[n];
                if host.is_running && host.announcer.poll_timeout().is_some_and(|due| due <= self.now) {
                    host.announcer.handle_timeout(self.now);
                }
                while let Some((_, frame)) = self.hosts[n].announcer.poll_transmit() {
                    self.carry(self.hosts[n].side, frame);
                }
            }
        }
    }

    /// Milliseconds until exactly these hosts announce.
    fn until(&mut self, announcers: &[usize]) -> u64 {
        let is_reached = |_: &u64| {
            self.run(10);
            self.announcers() == announcers
        };
        (1..1000).find(is_reached).unwrap_or_else(|| panic!("{announcers:?} never announce")) * 10
    }

    /// Who answers a client's request.
    fn ask(&mut self) -> Vec<MacAddress> {
        let source = if self.address.is_ipv4() { "192.0.2.7" } else { "2001:db8::7" }.parse().ok();
        self.carry(
            0,
            NeighbourFrame {
                kind: FrameKind::Request { source },
                address: self.address,
                from: CLIENT,
                to: None,
                tag: None,
            },
        );
        self.run(10);
        std::mem::take(&mut self.answers)
    }
}

#[test]
fn one_host_answers_in_both_families_also_if_all_think_they_are_first() {
    for address in ["192.0.2.80", "2001:db8::80"] {
        let mut link = Link::new(5, address);
        (0..5).for_each(|n| link.tell(n, 0, 0));
        for _ in 0..500 {
            assert!(link.ask().len() <= 1);
        }
        assert_eq!((link.ask(), link.cached), (vec![mac(0)], Some(mac(0))));
    }
}

#[test]
fn each_of_three_standbys_takes_over_within_three_seconds() {
    for (dead, limit) in [(1, 1700), (2, 2100), (3, 2500)] {
        let mut link = Link::elected(5);
        link.run(1000);
        link.hosts[..dead].iter_mut().for_each(|host| host.is_running = false);
        assert!(link.until(&[dead]) <= limit);
        assert_eq!(link.cached, Some(mac(dead)));
    }
}

#[test]
fn released_address_is_taken_in_half_a_second() {
    let mut link = Link::elected(3);
    link.hosts[0].announcer.set_candidacies(&BTreeMap::new(), 2, link.now);
    assert!(link.until(&[1]) <= 500);
}

#[test]
fn thawed_host_answers_nobody_and_leaves_the_address_where_it_is() {
    let mut link = Link::elected(3);
    link.hosts[0].is_running = false;
    link.run(5000);
    link.hosts[0].is_running = true;
    for _ in 0..500 {
        assert_eq!(link.ask(), [mac(1)]);
    }
}

#[test]
fn of_two_announcers_the_one_that_was_cut_off_gives_way_within_a_second() {
    for (cut, stays) in [(0, 1), (1, 0)] {
        for wait in (4000..4700).step_by(70) {
            let mut link = Link::elected(3);
            link.hosts[cut].side = 1;
            (0..3).for_each(|n| link.tell(n, u8::from(n == 2), u8::from(n != cut)));
            link.run(wait);
            assert_eq!(link.announcers(), [0, 1]);
            link.hosts[cut].side = 0;
            assert!(link.until(&[stays]) <= 800);
            link.run(5000);
            assert_eq!((link.announcers(), link.cached), (vec![stays], Some(mac(stays))));
        }
    }
}

#[test]
fn clients_request_makes_two_announcers_meet_at_once() {
    let mut link = Link::elected(2);
    link.hosts[1].side = 1;
    link.run(4000);
    link.hosts[1].side = 0;
    assert_eq!(link.ask().len(), 2);
    assert!(link.until(&[0]) <= 200);
}

#[test]
fn host_that_claimed_behind_a_closed_port_gives_way_whichever_has_the_greater_id() {
    for (rightful, returning) in [(0, 1), (1, 0)] {
        let mut link = Link::new(2, "192.0.2.80");
        (0..2).for_each(|n| link.tell(n, 0, 0));
        (link.hosts[returning].is_running, link.hosts[returning].side) = (false, 1);
        link.run(60_000);
        link.hosts[returning].is_running = true;
        link.until(&[0, 1]);
        link.run(5000);
        link.hosts[returning].side = 0;
        link.run(5000);
        assert_eq!((link.announcers(), link.ask()), (vec![rightful], vec![mac(rightful)]));
    }
}

#[test]
fn single_claim_of_a_stranger_is_corrected_at_once() {
    let mut link = Link::elected(2);
    link.run(20_000);
    link.carry(
        0,
        NeighbourFrame { kind: FrameKind::Announcement, address: link.address, from: NON_MEMBER, to: None, tag: None },
    );
    assert_eq!(link.cached, Some(NON_MEMBER));
    link.run(100);
    assert_eq!((link.announcers(), link.cached), (vec![0], Some(mac(0))));
}

#[test]
fn announcer_that_reaches_no_member_hands_over_unless_the_others_are_alone_too() {
    for (others, announcer) in [(0, 0), (1, 1)] {
        let mut link = Link::elected(3);
        link.tell(0, 0, 0);
        (1..3).for_each(|n| link.tell(n, n as u8 - 1, others));
        link.run(10_000);
        assert_eq!(link.announcers(), [announcer]);
    }
}

#[test]
fn stranger_keeps_its_address_and_gets_it_back() {
    let mut link = Link::new(2, "192.0.2.80");
    link.has_non_member = true;
    link.run(20_000);
    assert_eq!((link.announcers(), link.cached), (vec![], None));
    assert!(link.hosts[0].announcer.statuses().eq([(link.address, AnnouncerStatus::Blocked(NON_MEMBER))]));
    link.has_non_member = false;
    link.until(&[0]);
    link.has_non_member = true;
    assert!(link.until(&[]) <= 800);
    link.run(20_000);
    assert_eq!(link.ask(), [NON_MEMBER]);
}

#[test]
fn lost_frames_move_nothing() {
    for loses_every in 3..12 {
        let mut link = Link::elected(4);
        link.loses_every = loses_every;
        for _ in 0..600 {
            link.run(100);
            assert_eq!(link.announcers(), [0], "one frame in {loses_every} is lost");
        }
    }
}

#[test]
fn many_hosts_send_no_more_than_a_few() {
    let mut link = Link::elected(50);
    link.run(2000);
    let before = link.sent;
    link.run(10_000);
    assert!(link.sent - before <= 230, "{}", link.sent - before);
}

#[test]
fn two_announcers_of_many_addresses_part_within_a_second() {
    let mut link = Link::new(2, "192.0.2.0");
    for (n, host) in link.hosts.iter_mut().enumerate() {
        let candidacy = |last| (IpAddr::from([192, 0, 2, last]), AddressCandidacy { link: 1, mac: mac(n), turn: 0 });
        host.announcer.set_candidacies(&(0..100).map(candidacy).collect(), 1, link.now);
        host.side = n as u8;
    }
    link.run(5000);
    assert_eq!(link.announcers(), [0, 1]);
    link.hosts[1].side = 0;
    assert!(link.until(&[1]) < 1000);
    link.run(100);
    assert!(link.hosts[1].announcer.statuses().all(|(_, it)| it == AnnouncerStatus::Announcing { rivals: 1 }));
}
