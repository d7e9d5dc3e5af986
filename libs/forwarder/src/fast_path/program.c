// The two programs of the fast path. They carry packets of flows that the daemon has allowed, and leave all others to it.
//
//   outbound  at the exit of the TUN: sends the packet to a peer, or back in at the TUN's entry
//   inbound   at the entry of an underlay device: takes the outer header off and sends the packet in at the TUN's entry
//
// A packet either goes on to the daemon, at most with its checksum finished, or leaves with the bytes that a worker would
// have given it.
//
// After a change, run `cargo lab programs --write`. The file includes no headers, so that its instructions depend on the
// compiler alone. Layouts are shared with `action.rs`, `programs.rs` and `libs/dataplane/src/slots.rs`; numbers of helpers and flags are
// those of bpf-helpers(7). It must load with CAP_BPF alone, so it compares no pointers and initialises every buffer.
// Linux 6.1 also refuses a narrow store into a stack slot that holds a register, so the stack is written in whole 64-bit words.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

#define INLINE static inline __attribute__((always_inline))
#define PROGRAM(name) __attribute__((section(name), used))
#define BIG16(value) __builtin_bswap16(value)
#define BIG32(value) __builtin_bswap32(value)
// Keeps the compiler from dropping a bound that the verifier needs to see.
#define OPAQUE(value) asm volatile("" : "+r"(value))
// The loader replaces this constant by the descriptor of the map with that number.
#define MAP(number) ({ void *map; asm volatile("%0 = %1 ll" : "=r"(map) : "i"(0x4f564d4100000000 + number)); map; })

enum { SETTINGS, ACTIONS, SLOTS };
// TC_ACT_UNSPEC lets other filters and then the daemon have the packet; TC_ACT_SHOT drops it.
enum { TO_DAEMON = -1, DROP = 2 };
enum { ETHERNET = 14, ETHER_IPV4 = 0x0800, ETHER_IPV6 = 0x86dd };
enum { IPIP = 4, TCP = 6, UDP = 17, IPV6 = 41, GRE = 47 };
enum { AF_INET = 2, AF_INET6 = 10, AF_PACKET = 17, SOCK_RAW = 3 };
enum { PSH = 0x08, ACK = 0x10, ECE = 0x40, CWR = 0x80 };
// As in `wire::offload` and `conntrack::tcp`.
enum { MAX_SEGMENTS = 2048, MIN_ACK_WINDOW = 66000 };
// The longest packet that is not a super-packet: a jumbo frame. Datagrams are summed in chunks.
enum { MAX_SINGLE = 9216, CHUNK = 128 };

// The fields of `struct bpf_sock` and `struct __sk_buff` that are used.
struct socket {
	u32 device, family, type, protocol;
};
struct context {
	u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, unused[4], ifindex, more_unused[31];
	struct socket *socket;
	u32 gso_size;
};
_Static_assert(__builtin_offsetof(struct context, gso_size) == 176, "as in linux/bpf.h");

static void *(*const lookup)(void *map, const void *key) = (void *)1;
static long (*const store_bytes)(struct context *, u32 at, const void *from, u32 len, u64 flags) = (void *)9;
static long (*const l3_csum_replace)(struct context *, u32 at, u64 from, u64 to, u64 size) = (void *)10;
static long (*const l4_csum_replace)(struct context *, u32 at, u64 from, u64 to, u64 flags) = (void *)11;
static long (*const redirect)(u32 device, u64 flags) = (void *)23;
static long (*const load_bytes)(struct context *, u32 at, void *to, u32 len) = (void *)26;
static long (*const csum_diff)(const void *from, u32 from_len, const void *to, u32 to_len, u32 seed) = (void *)28;
static long (*const change_tail)(struct context *, u32 len, u64 flags) = (void *)38;
static long (*const change_head)(struct context *, u32 len, u64 flags) = (void *)43;
static long (*const adjust_room)(struct context *, int difference, u32 mode, u64 flags) = (void *)50;
static struct socket *(*const full_socket)(struct socket *) = (void *)95;
static u64 (*const boot_ns)(void) = (void *)125;
static long (*const redirect_neigh)(u32 device, const void *next_hop, int len, u64 flags) = (void *)152;

enum { RECOMPUTE_CSUM = 1, PSEUDO_HEADER = 1 << 4, MANGLED_ZERO = 1 << 5, AT_ENTRY = 1, BEHIND_LINK = 1 };
enum { FIXED_GSO = 1, ENCAP_IPV4 = 1 << 1, ENCAP_IPV6 = 1 << 2, ENCAP_GRE = 1 << 3, INNER_IPV4 = 1 << 7, INNER_IPV6 = 1 << 8 };
enum { DECAP_GRE = 1 << 9, DECAP_IN_IPV4 = 1 << 11, DECAP_IN_IPV6 = 1 << 12 };

struct settings {
	u64 valid_until_ns;
	u32 generation, mark, tun, trusts_packet_sockets;
};

struct key {
	u64 addresses[4]; // source and destination; an IPv4 address is in the first four of its 16 bytes
	u64 ports_and_kind; // both ports, then the protocol and `IS_IPV6`
	u64 device; // the underlay device, or 0 for the TUN
};
enum { IS_IPV6 = 1 << 8 };

// `struct bpf_redir_neigh`. The family is 0 if the next hop is unknown.
struct next_hop {
	u32 family, address[4];
};

// What becomes of the packets of one direction.
struct action {
	u32 slot, flags, device, largest;
	u32 addresses[8], ports; // after translation
	u32 outer_len;
	u64 outer[6]; // the outer headers, without lengths, ECN and checksum
	struct next_hop next_hop;
};
enum { IS_REPLY = 1, TRANSLATES = 2 };

// What the daemon and the programs both know of one direction.
struct side {
	u64 packets, bytes;
	u32 generation, end, max_end, max_window, max_ack, scale;
};
enum { IS_LIBERAL = 1 << 8 };

// Headers, which are written as `wide` and read as `word`.
union headers {
	u64 wide[6];
	u32 word[12];
};

struct packet {
	struct key key;
	union headers transport;
	u64 length, transport_at, payload, longest, segments, ecn;
};

INLINE u32 kind_of(const struct packet *packet) { return packet->key.ports_and_kind >> 32; }
INLINE int is_tcp(const struct packet *packet) { return (kind_of(packet) & 0xff) == TCP; }
INLINE u32 checksum_at(const struct packet *packet) { return packet->transport_at + (is_tcp(packet) ? 16 : 6); }
INLINE int is_before(u32 a, u32 b) { return (int)(a - b) < 0; }

INLINE u16 fold(u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return sum + (sum >> 16);
}

// The sum of an IPv4 header, given as two and a half words.
INLINE u16 ipv4_sum(u64 first, u64 second, u32 rest) { return fold((first >> 32) + (u32)first + (second >> 32) + (u32)second + rest); }

// The settings, if any flow is in the kernel and the daemon has confirmed that lately.
INLINE struct settings *live_settings(void)
{
	u64 first = 0;
	struct settings *settings = lookup(MAP(SETTINGS), &first);
	return settings && settings->valid_until_ns && boot_ns() < settings->valid_until_ns ? settings : 0;
}

// Reads the packet at an offset. Only the ordinary is accepted: a TCP segment in mid-stream or one UDP datagram, which fills
// the buffer, is not a fragment, and has no IP options.
INLINE int parse(struct context *skb, u32 at, int is_ipv6, struct packet *packet)
{
	union headers header = {};
	const u32 *ip = header.word;
	u64 ip_len, protocol, header_len;
	if (is_ipv6) {
		if (load_bytes(skb, at, &header, 40) || (ip[0] & 0xf0) != 0x60)
			return 0;
		ip_len = 40, protocol = ip[1] >> 16 & 0xff;
		packet->length = BIG16(ip[1]) + 40;
		packet->ecn = ip[0] >> 12 & 3;
		__builtin_memcpy(packet->key.addresses, header.wide + 1, 32);
	} else {
		if (load_bytes(skb, at, &header, 20) || (ip[0] & 0xff) != 0x45 || ip[1] >> 16 & BIG16(0xbfff))
			return 0;
		ip_len = 20, protocol = ip[2] >> 8 & 0xff;
		packet->length = BIG16(ip[0] >> 16);
		packet->ecn = ip[0] >> 8 & 3;
		packet->key.addresses[0] = ip[3], packet->key.addresses[2] = ip[4];
	}
	if (packet->length != skb->len - at)
		return 0;
	packet->transport_at = ip_len;
	u32 *transport = packet->transport.word, segment = skb->gso_size;
	if (protocol == TCP) {
		if (load_bytes(skb, at + ip_len, transport, 20) || (transport[3] >> 8 & 0xff & ~(PSH | ECE | CWR)) != ACK)
			return 0;
		header_len = (transport[3] >> 4 & 15) * 4;
		if (header_len < 20 || ip_len + header_len > packet->length)
			return 0;
	} else if (protocol == UDP) {
		// The other host could not tell where the datagrams of a super-packet end.
		if (segment || load_bytes(skb, at + ip_len, transport, 8))
			return 0;
		header_len = 8;
		if (BIG16(transport[1]) != packet->length - ip_len || !(transport[1] >> 16))
			return 0;
	} else {
		return 0;
	}
	packet->key.ports_and_kind = transport[0] | (protocol | (is_ipv6 ? IS_IPV6 : 0)) << 32;
	packet->payload = packet->length - ip_len - header_len;
	packet->segments = segment ? (packet->payload + segment - 1) / segment : 1;
	packet->longest = segment ? ip_len + header_len + segment : packet->length;
	return !segment || (packet->segments > 1 && packet->segments <= MAX_SEGMENTS);
}

struct flow {
	struct action *action;
	struct side *sender, *receiver;
};

// Finds the flow of a packet, if the daemon allows it now and the packet fits its action.
INLINE int find(const struct settings *settings, struct packet *packet, struct flow *flow)
{
	struct action *action = flow->action = lookup(MAP(ACTIONS), &packet->key);
	if (!action || packet->longest > action->largest)
		return 0;
	// Each side is an entry of its own, because the verifier refuses computed offsets without CAP_PERFMON.
	u64 own = action->slot * 2 + (action->flags & IS_REPLY), other = own ^ 1;
	if (!(flow->sender = lookup(MAP(SLOTS), &own)) || !(flow->receiver = lookup(MAP(SLOTS), &other)))
		return 0;
	return flow->sender->generation == settings->generation;
}

// Replaces a word if it still has the expected value, and returns what it had. The compiler has this instruction only with
// 32-bit registers, so it is spelled out: `r0 = cmpxchg32(r1, r0, r2)`. See `without_exchange` for kernels that lack it.
INLINE u32 exchange(volatile u32 *word, u32 expected, u32 value)
{
	register u64 r0 asm("r0") = expected;
	register volatile u32 *r1 asm("r1") = word;
	register u64 r2 asm("r2") = value;
	asm volatile(".byte 0xc3, 0x21, 0, 0, 0xf1, 0, 0, 0" : "+r"(r0) : "r"(r1), "r"(r2) : "memory");
	return r0;
}

// Moves a sequence number forward, never back: other processors and the daemon move it at the same time. Returns whether
// it has reached the value.
INLINE int advance(volatile u32 *number, u32 value)
{
	u32 known = *number;
#pragma unroll
	for (int attempt = 0; attempt < 2; attempt++) {
		if (!is_before(known, value))
			return 1;
		u32 found = exchange(number, known, value);
		known = found == known ? value : found;
	}
	return !is_before(known, value);
}

// Checks a segment against the windows and moves them, as `TcpTrack::segment` does.
INLINE int tracks(const struct packet *packet, const struct flow *flow)
{
	if (!is_tcp(packet))
		return 1;
	volatile struct side *sender = flow->sender, *receiver = flow->receiver;
	u32 seq = BIG32(packet->transport.word[1]), ack = BIG32(packet->transport.word[2]), end = seq + packet->payload;
	u32 scale = sender->scale, sent = sender->end, max_window = sender->max_window;
	u32 window = (u32)BIG16(packet->transport.word[3] >> 16) << (scale & 15);
	if (!(scale & IS_LIBERAL)) {
		u32 received = receiver->end, slack = max_window > MIN_ACK_WINDOW ? max_window : MIN_ACK_WINDOW;
		if (sender->max_end - end > 1u << 30 || !is_before(sent - receiver->max_window - 1, end) || received - ack > slack)
			return 0;
	}
	if (window > max_window)
		sender->max_window = window;
	return advance(&sender->end, end) && advance(&sender->max_ack, ack) && advance(&receiver->max_end, ack + (window ? window : 1));
}

INLINE void count(const struct packet *packet, const struct flow *flow)
{
	__sync_fetch_and_add(&flow->sender->packets, packet->segments);
	__sync_fetch_and_add(&flow->sender->bytes, packet->length);
}

// Whether the packet has a socket of the kernel's own TCP or UDP. Anybody else can ask for a checksum to be filled in at any
// place, for example over a port that was checked here. A program cannot read that request, so the daemon has to.
INLINE int is_from_socket(struct context *skb, const struct settings *settings, const struct packet *packet)
{
	struct socket *socket = skb->socket;
	if (!socket || !(socket = full_socket(socket)))
		return 0;
	if (socket->family == AF_PACKET)
		return settings->trusts_packet_sockets;
	if (socket->family != AF_INET && socket->family != AF_INET6)
		return 0;
	return socket->type != SOCK_RAW && socket->protocol == (kind_of(packet) & 0xff);
}

// Finishes the checksum of a datagram, if it holds just the sum of the pseudo-header. Returns whether that failed.
INLINE int finish_datagram(struct context *skb, const struct packet *packet)
{
	u32 length_and_checksum = packet->transport.word[1];
	if (fold((u32)csum_diff(0, 0, packet->key.addresses, 32, BIG16(UDP) + (u16)length_and_checksum)) != length_and_checksum >> 16)
		return 0;
	// The last chunk comes first, while the buffer still has zeros to fill it up.
	u64 chunk[CHUNK / 8] = {}, last = packet->payload + 8 - 1, whole = last & -CHUNK;
	if (load_bytes(skb, packet->transport_at + whole, chunk, last % CHUNK + 1))
		return 1;
	u32 sum = csum_diff(0, 0, chunk, CHUNK, 0);
	// Without CAP_PERFMON the verifier follows speculation, in which no loop ends.
#pragma unroll
	for (u64 at = 0; at < MAX_SINGLE; at += CHUNK) {
		OPAQUE(whole);
		if (at >= whole)
			break;
		if (load_bytes(skb, packet->transport_at + at, chunk, CHUNK))
			return 1;
		sum = csum_diff(0, 0, chunk, CHUNK, sum);
	}
	// This leaves the field alone if the packet still has a request. That one is for a packet inside, and ours is finished.
	u64 checksum = (u16)~fold(sum) ?: 0xffff, field = 0;
	if (l4_csum_replace(skb, checksum_at(packet), 0, 1, 2) || load_bytes(skb, checksum_at(packet), &field, 2))
		return 1;
	return field != length_and_checksum >> 16 && store_bytes(skb, checksum_at(packet), &checksum, 2, 0);
}

// A container with CAP_NET_ADMIN can move the checksum request of an ordinary socket's packet. The kernel forgets a request
// that starts in bytes which are taken off the packet, so this takes the first bytes off and puts them back.
//
// For UDP those are both headers, and the checksum is then finished here. A TCP super-packet needs its request, so only the
// source address is covered. That is enough, because one changed field cannot make a segment open a forbidden connection.
INLINE int protect_headers(struct context *skb, const struct packet *packet)
{
	union headers headers = {};
	u64 ip_len = packet->transport_at, len = !is_tcp(packet) ? ip_len + 8 : ip_len == 20 ? 18 : 26;
	// The kernel insists that as much as an IP header remains.
	u64 padded = len + ip_len;
	if (skb->gso_size ? packet->length < padded : packet->length > MAX_SINGLE)
		return TO_DAEMON;
	if (load_bytes(skb, 0, &headers, len) || (packet->length < padded && change_tail(skb, padded, 0)))
		return TO_DAEMON;
	// Before Linux 6.2 the kernel may look for the request too early, and finds it only at the next removal.
	if (adjust_room(skb, 2 - len, BEHIND_LINK, FIXED_GSO) || adjust_room(skb, -2, BEHIND_LINK, FIXED_GSO)
	    || adjust_room(skb, len, BEHIND_LINK, FIXED_GSO))
		return DROP;
	if (store_bytes(skb, 0, &headers, len, RECOMPUTE_CSUM) || (packet->length < padded && change_tail(skb, packet->length, 0)))
		return DROP;
	return !is_tcp(packet) && finish_datagram(skb, packet) ? DROP : 0;
}

// Gives the packet at an offset the ends of its action. Returns whether that failed.
INLINE int translate(struct context *skb, u32 at, const struct packet *packet, const struct action *action)
{
	if (!(action->flags & TRANSLATES))
		return 0;
	u32 field = at + checksum_at(packet), zero = is_tcp(packet) ? 0 : MANGLED_ZERO;
	u32 difference = csum_diff(packet->key.addresses, 32, action->addresses, 32, 0);
	if (kind_of(packet) & IS_IPV6) {
		if (store_bytes(skb, at + 8, action->addresses, 32, RECOMPUTE_CSUM))
			return 1;
	} else {
		u64 addresses = action->addresses[0] | (u64)action->addresses[4] << 32;
		if (store_bytes(skb, at + 12, &addresses, 8, 0) || l3_csum_replace(skb, at + 10, 0, difference, 0))
			return 1;
	}
	return l4_csum_replace(skb, field, 0, difference, PSEUDO_HEADER | zero)
	       || l4_csum_replace(skb, field, packet->transport.word[0], action->ports, zero | 4)
	       || store_bytes(skb, at + packet->transport_at, &action->ports, 4, 0);
}

// Sends the packet in at the TUN, as a worker's write does.
INLINE int deliver(struct context *skb, const struct settings *settings)
{
	skb->mark = 0;
	return redirect(settings->tun, AT_ENTRY);
}

INLINE int encapsulate(struct context *skb, const struct settings *settings, const struct packet *packet, const struct flow *flow)
{
	const struct action *action = flow->action;
	u64 outer_len = action->outer_len, outer[6], flags = FIXED_GSO, total = packet->length + outer_len;
	OPAQUE(outer_len);
	if (outer_len < 20 || total > 0xffff)
		return TO_DAEMON;
	OPAQUE(outer_len);
	if (outer_len > sizeof outer)
		return TO_DAEMON;
	u64 first = action->outer[0], second = action->outer[1];
	if (outer_len >= 40) {
		flags |= outer_len > 40 ? ENCAP_IPV6 | ENCAP_GRE : ENCAP_IPV6;
		first |= packet->ecn << 12 | (u64)BIG16(total - 40) << 32;
	} else {
		flags |= outer_len > 20 ? ENCAP_IPV4 | ENCAP_GRE : ENCAP_IPV4;
		first |= packet->ecn << 8 | (u64)BIG16(total) << 16;
		second |= (u64)(u16)~ipv4_sum(first, second, action->outer[2]) << 16;
	}
	outer[0] = first, outer[1] = second;
	__builtin_memcpy(outer + 2, action->outer + 2, 32);
	// This changes nothing if it fails, as it does for a packet that is itself a tunnel.
	if (adjust_room(skb, outer_len, BEHIND_LINK, flags))
		return TO_DAEMON;
	// The kernel expects a link header, which it replaces.
	if (store_bytes(skb, 0, outer, outer_len, RECOMPUTE_CSUM) || translate(skb, outer_len, packet, action) || change_head(skb, ETHERNET, 0))
		return DROP;
	count(packet, flow);
	skb->mark = settings->mark;
	if (action->next_hop.family)
		return redirect_neigh(action->device, &action->next_hop, sizeof action->next_hop, 0);
	// The kernel looks the route up.
	return redirect_neigh(action->device, 0, 0, 0);
}

PROGRAM("outbound") int at_tun_exit(struct context *skb)
{
	int is_ipv6 = skb->protocol == BIG16(ETHER_IPV6);
	struct settings *settings = live_settings();
	if (!settings || skb->vlan_present || (!is_ipv6 && skb->protocol != BIG16(ETHER_IPV4)))
		return TO_DAEMON;
	struct packet packet = {};
	struct flow flow;
	if (!parse(skb, 0, is_ipv6, &packet) || !find(settings, &packet, &flow) || !is_from_socket(skb, settings, &packet))
		return TO_DAEMON;
	if (!tracks(&packet, &flow))
		return TO_DAEMON;
	int verdict = protect_headers(skb, &packet);
	if (verdict)
		return verdict;
	if (flow.action->device)
		return encapsulate(skb, settings, &packet, &flow);
	if (translate(skb, 0, &packet, flow.action))
		return DROP;
	count(&packet, &flow);
	return deliver(skb, settings);
}

// Whether outer headers of this length are those that the action's peer sends.
INLINE int is_from_peer(const u32 *outer, u32 outer_len, const struct action *action)
{
	const u32 *expected = (const u32 *)action->outer;
	u32 differences = outer_len ^ action->outer_len;
	// Both possible GRE keys are compared here, or the compiler would compute an offset.
	u64 key_in_ipv4 = outer[6] ^ expected[6], key_in_ipv6 = outer[11] ^ expected[11];
	OPAQUE(key_in_ipv4);
	OPAQUE(key_in_ipv6);
	if (outer_len >= 40) {
#pragma unroll
		for (int word = 2; word < 10; word++)
			differences |= outer[word] ^ expected[word];
		return !differences && (outer_len < 48 || !key_in_ipv6);
	}
	differences |= (outer[3] ^ expected[3]) | (outer[4] ^ expected[4]);
	return !differences && (outer_len < 28 || !key_in_ipv4);
}

PROGRAM("inbound") int at_underlay_entry(struct context *skb)
{
	union headers headers = {};
	const u32 *outer = headers.word;
	u32 outer_len, protocol, ecn, gre, length;
	int is_in_ipv6 = skb->protocol == BIG16(ETHER_IPV6);
	if (skb->pkt_type || skb->vlan_present || (!is_in_ipv6 && skb->protocol != BIG16(ETHER_IPV4)))
		return TO_DAEMON;
	if (load_bytes(skb, ETHERNET, &headers, sizeof headers))
		return TO_DAEMON;
	if (is_in_ipv6) {
		if ((outer[0] & 0xf0) != 0x60)
			return TO_DAEMON;
		outer_len = 40, protocol = outer[1] >> 16 & 0xff, ecn = outer[0] >> 12 & 3, gre = outer[10];
		length = BIG16(outer[1]) + 40;
	} else {
		if ((outer[0] & 0xff) != 0x45 || outer[1] >> 16 & BIG16(0xbfff) || ipv4_sum(headers.wide[0], headers.wide[1], outer[4]) != 0xffff)
			return TO_DAEMON;
		outer_len = 20, protocol = outer[2] >> 8 & 0xff, ecn = outer[0] >> 8 & 3, gre = outer[5];
		length = BIG16(outer[0] >> 16);
	}
	int is_ipv6 = protocol == IPV6;
	if (protocol == GRE) {
		is_ipv6 = gre >> 16 == BIG16(ETHER_IPV6);
		// No flag but that of a key.
		if (gre & 0xffff & ~BIG16(0x2000) || (!is_ipv6 && gre >> 16 != BIG16(ETHER_IPV4)))
			return TO_DAEMON;
		outer_len += gre & 0xffff ? 8 : 4;
	} else if (protocol != IPIP && protocol != IPV6) {
		return TO_DAEMON;
	}
	struct settings *settings = live_settings();
	struct packet packet = { .key.device = skb->ifindex };
	struct flow flow;
	if (!settings || length != skb->len - ETHERNET || !parse(skb, ETHERNET + outer_len, is_ipv6, &packet))
		return TO_DAEMON;
	// A congestion mark from the underlay is merged by the daemon (RFC 6040).
	if (ecn && ecn != packet.ecn)
		return TO_DAEMON;
	if (!find(settings, &packet, &flow) || !is_from_peer(outer, outer_len, flow.action) || !tracks(&packet, &flow))
		return TO_DAEMON;
	u64 flags = is_ipv6 == is_in_ipv6 ? FIXED_GSO : FIXED_GSO | (is_ipv6 ? INNER_IPV6 : INNER_IPV4);
	u64 tunnel = protocol == GRE ? DECAP_GRE : is_in_ipv6 ? DECAP_IN_IPV6 : DECAP_IN_IPV4;
	// Older kernels cannot forget that a super-packet was in a tunnel. That harms no container, and it goes nowhere else.
	if (!skb->gso_size || adjust_room(skb, -outer_len, BEHIND_LINK, flags | tunnel)) {
		if (adjust_room(skb, -outer_len, BEHIND_LINK, flags))
			return TO_DAEMON;
	}
	if (translate(skb, ETHERNET, &packet, flow.action))
		return DROP;
	count(&packet, &flow);
	return deliver(skb, settings);
}
