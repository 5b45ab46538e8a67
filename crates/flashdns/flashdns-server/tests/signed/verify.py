"""Asks a server with DO set and checks every reply as a validator does, with dnspython: signatures of all sets that must
have them up to the given DS, and that each denial proves what the reply says.

Reads one JSON object (server, port, zone, ds, now, queries: [name, type]) and prints one JSON list a query: what the
reply was proven to be."""

import json
import sys

import dns.dnssec
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

NXNAME = 128
CO = 0x4000
MAX_CHAIN = 16


class Bad(Exception):
    pass


def main():
    asked = json.load(sys.stdin)
    server, port, now = asked["server"], asked["port"], asked["now"]
    zone = dns.name.from_text(asked["zone"])
    keys = trust(server, port, zone, asked["ds"], now)
    for name, rtype in asked["queries"]:
        try:
            verdict = check(server, port, zone, keys, now, name, rtype)
        except Bad as error:
            verdict = "BAD " + str(error)
        except Exception as error:
            verdict = "BAD %s: %s" % (type(error).__name__, error)
        print(json.dumps([name, rtype, verdict]))


def ask(server, port, name, rtype, compact=False):
    query = dns.message.make_query(name, rtype, use_edns=0, want_dnssec=True, payload=1232)
    query.ednsflags |= CO if compact else 0
    reply, _ = dns.query.udp_with_fallback(query, server, port=port, timeout=10)
    if reply.flags & dns.flags.AD:
        raise Bad("an authoritative server set AD")
    return reply


def trust(server, port, zone, ds, now):
    reply = ask(server, port, zone, "DNSKEY")
    rrset = reply.find_rrset(reply.answer, zone, 1, dns.rdatatype.DNSKEY)
    rrsigs = reply.find_rrset(reply.answer, zone, 1, dns.rdatatype.RRSIG, dns.rdatatype.DNSKEY)
    entries = [key for key in rrset
               if any(dns.dnssec.make_ds(zone, key, "SHA256").to_text() == text for text in ds)]
    if not entries:
        raise SystemExit("no DNSKEY of %s matches the DS %s" % (zone, ds))
    entry = dns.rrset.from_rdata_list(zone, rrset.ttl, entries)
    dns.dnssec.validate(rrset, rrsigs, {zone: entry}, now=now)
    return {zone: rrset}


def verified(section, rrset, keys, now):
    rrsigs = [other for other in section
              if other.name == rrset.name and other.rdtype == dns.rdatatype.RRSIG and other.covers == rrset.rdtype]
    if not rrsigs:
        raise Bad("no signature of %s %s" % (rrset.name, dns.rdatatype.to_text(rrset.rdtype)))
    if rrsigs[0].ttl != rrset.ttl:
        raise Bad("the signature of %s lives as long as another set" % rrset.name)
    for rrsig in rrsigs[0]:
        one = dns.rrset.from_rdata(rrset.name, rrsigs[0].ttl, rrsig)
        dns.dnssec.validate(rrset, one, keys, now=now)
        if rrset.ttl > rrsig.original_ttl:
            raise Bad("lives longer than signed")


def types(nsec):
    found = set()
    for window, bits in nsec.windows:
        for at, byte in enumerate(bits):
            found |= {window * 256 + at * 8 + bit for bit in range(8) if byte & (0x80 >> bit)}
    return found


def denial(reply, name, keys, now):
    found = [rrset for rrset in reply.authority if rrset.rdtype == dns.rdatatype.NSEC]
    if len(found) != 1 or found[0].name != name:
        raise Bad("not one NSEC at %s" % name)
    verified(reply.authority, found[0], keys, now)
    nsec = found[0][0]
    if not name < nsec.next:
        raise Bad("the next name is not behind")
    if len(name.to_wire()) <= 253 and nsec.next != dns.name.Name((b"\0",) + name.labels):
        raise Bad("the next name is not the first one")
    return types(nsec)


def is_synthesized(rrset, dname):
    if rrset.rdtype != dns.rdatatype.CNAME or rrset.name == dname.name or not rrset.name.is_subdomain(dname.name):
        return False
    return rrset[0].target == rrset.name.relativize(dname.name).concatenate(dname[0].target)


def check(server, port, zone, keys, now, name, rtype):
    reply = ask(server, port, name, rtype)
    rtype = dns.rdatatype.from_text(rtype)
    qname = dns.name.from_text(name)
    if reply.rcode() != dns.rcode.NOERROR:
        raise Bad("rcode %s" % dns.rcode.to_text(reply.rcode()))
    at, aliases = qname, 0
    dnames = []
    for rrset in reply.answer:
        if rrset.rdtype == dns.rdatatype.RRSIG:
            continue
        # A response has each DNAME once, even if the chain goes through it twice.
        if rrset.name == at and any(is_synthesized(rrset, dname) for dname in dnames):
            at = rrset[0].target
            aliases += 1
            continue
        verified(reply.answer, rrset, keys, now)
        if rrset.rdtype == dns.rdatatype.DNAME:
            dnames.append(rrset)
        if rrset.rdtype == dns.rdatatype.CNAME and rtype not in (dns.rdatatype.CNAME, dns.rdatatype.ANY):
            at = rrset[0].target
            aliases += 1
    prefix = "alias " * min(aliases, 1)
    for rrset in reply.additional:
        signed = any(other.rdtype == dns.rdatatype.RRSIG and other.name == rrset.name for other in reply.additional)
        if rrset.rdtype in (dns.rdatatype.A, dns.rdatatype.AAAA) and signed:
            verified(reply.additional, rrset, keys, now)
    if any(rrset.rdtype == rtype and rrset.name == at or rtype == dns.rdatatype.ANY for rrset in reply.answer):
        # The NSEC record of a name that does not exist is an answer, so CO must not restore NXDOMAIN.
        if rtype == dns.rdatatype.NSEC and ask(server, port, name, rtype, compact=True).rcode() != dns.rcode.NOERROR:
            raise Bad("an answer with an error code")
        return prefix + "answer"
    if not reply.flags & dns.flags.AA or any(rrset.rdtype == dns.rdatatype.NS for rrset in reply.authority):
        return prefix + referral(reply, keys, now)
    if not at.is_subdomain(zone):
        return prefix + "elsewhere"
    if not reply.authority:
        is_loop = any(rrset.rdtype == dns.rdatatype.CNAME and rrset.name == at for rrset in reply.answer)
        is_asked = rtype == dns.rdatatype.CNAME and aliases > 0
        is_endless = any(dname[0].target.is_subdomain(dname.name) for dname in dnames)
        if not (is_loop or is_asked or is_endless or aliases >= MAX_CHAIN):
            raise Bad("the response ends without an answer or a proof: %s" % reply)
        return prefix + "end"
    soa = [rrset for rrset in reply.authority if rrset.rdtype == dns.rdatatype.SOA]
    if len(soa) != 1 or soa[0].name != zone:
        raise Bad("not one SOA")
    verified(reply.authority, soa[0], keys, now)
    there = denial(reply, at, keys, now)
    # A name that does not exist has an RRSIG all the same. Resolvers do not validate queries for that type.
    shown = there - {46} if NXNAME in there else there
    if not {46, 47} <= there or int(rtype) in shown or 5 in there:
        raise Bad("the types at the name are %s" % there)
    compact = ask(server, port, name, rtype, compact=True)
    if NXNAME in there:
        if there != {46, 47, NXNAME} or compact.rcode() != dns.rcode.NXDOMAIN:
            raise Bad("a name that does not exist: %s, %s" % (there, compact.rcode()))
        return prefix + "no name"
    if compact.rcode() != dns.rcode.NOERROR:
        raise Bad("a name that exists: %s" % compact.rcode())
    return prefix + "no type"


def referral(reply, keys, now):
    servers = [rrset for rrset in reply.authority if rrset.rdtype == dns.rdatatype.NS]
    if len(servers) != 1:
        raise Bad("no NS: %s" % reply)
    cut = servers[0].name
    ds = [rrset for rrset in reply.authority if rrset.rdtype == dns.rdatatype.DS]
    if ds:
        verified(reply.authority, ds[0], keys, now)
        return "referral with DS"
    there = denial(reply, cut, keys, now)
    if there != {2, 46, 47}:
        raise Bad("the types at the cut are %s" % there)
    return "referral without DS"


main()
