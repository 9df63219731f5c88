/* Holds every packet of netfilter queue 0 for DELAY_US microseconds, and keeps their order.
 * It uses netlink directly, so it needs only the kernel's headers. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <linux/netfilter.h>
#include <linux/netfilter/nfnetlink_queue.h>
#include <linux/netlink.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

/* Far more than the TCP windows of three nodes. The kernel drops packets beyond either limit. */
enum { PACKETS_MAX = 1 << 16, SOCKET_BUFFER_BYTES = 64 << 20 };

/* A ring of the held packets, from `first` up to `next`. */
static struct { uint32_t id; int64_t due_ns; } held[PACKETS_MAX];
static unsigned first, next;
static int netlink;

static void fail(const char *operation) {
    perror(operation);
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static struct nlmsghdr request(int type) {
    return (struct nlmsghdr){
        .nlmsg_len = NLMSG_SPACE(sizeof(struct nfgenmsg)),
        .nlmsg_type = NFNL_SUBSYS_QUEUE << 8 | type,
        .nlmsg_flags = NLM_F_REQUEST,
    };
}

/* The zeroed start of `body` is the `nfgenmsg` that names queue 0. */
struct message { struct nlmsghdr header; char body[128]; };

static void add_attribute(struct message *message, int type, const void *value, size_t bytes) {
    struct nlattr attribute = {.nla_len = NLA_HDRLEN + bytes, .nla_type = type};
    char *end = (char *)message + message->header.nlmsg_len;
    memcpy(end, &attribute, sizeof attribute);
    memcpy(end + NLA_HDRLEN, value, bytes);
    message->header.nlmsg_len += NLA_ALIGN(attribute.nla_len);
}

static void send_message(const struct message *message) {
    if (send(netlink, message, message->header.nlmsg_len, 0) < 0) fail("write to netfilter");
}

static void bind_queue(void) {
    netlink = socket(AF_NETLINK, SOCK_RAW, NETLINK_NETFILTER);
    if (netlink < 0) fail("open a netfilter socket");
    int bytes = SOCKET_BUFFER_BYTES;
    if (setsockopt(netlink, SOL_SOCKET, SO_RCVBUFFORCE, &bytes, sizeof bytes)) fail("enlarge the socket buffer");

    struct nfqnl_msg_config_cmd command = {.command = NFQNL_CFG_CMD_BIND};
    struct nfqnl_msg_config_params copy = {.copy_mode = NFQNL_COPY_META};
    uint32_t packets_max = htonl(PACKETS_MAX - 1);
    /* Without this flag, the kernel segments each large packet before it queues it. */
    uint32_t flags = htonl(NFQA_CFG_F_GSO);
    struct message message = {.header = request(NFQNL_MSG_CONFIG)};
    add_attribute(&message, NFQA_CFG_CMD, &command, sizeof command);
    add_attribute(&message, NFQA_CFG_PARAMS, &copy, sizeof copy);
    add_attribute(&message, NFQA_CFG_QUEUE_MAXLEN, &packets_max, sizeof packets_max);
    add_attribute(&message, NFQA_CFG_FLAGS, &flags, sizeof flags);
    add_attribute(&message, NFQA_CFG_MASK, &flags, sizeof flags);
    send_message(&message);
}

/* Each datagram has one message: a packet, whose first attribute has its id, or an error. */
static void hold_new_packets(void) {
    union { struct nlmsghdr header; char bytes[4096]; } received;
    while (recv(netlink, &received, sizeof received, MSG_DONTWAIT) > 0) {
        if (received.header.nlmsg_type == NLMSG_ERROR) {
            errno = -((struct nlmsgerr *)NLMSG_DATA(&received.header))->error;
            fail("use netfilter queue 0");
        }
        const char *attribute = received.bytes + NLMSG_SPACE(sizeof(struct nfgenmsg));
        memcpy(&held[next % PACKETS_MAX].id, attribute + NLA_HDRLEN, sizeof(uint32_t));
        held[next++ % PACKETS_MAX].due_ns = now_ns() + DELAY_US * 1000LL;
    }
    if (errno != EAGAIN) fail("read from netfilter");
}

static void release_due_packets(void) {
    unsigned before = first;
    int64_t now = now_ns();
    while (first != next && held[first % PACKETS_MAX].due_ns <= now) first++;
    if (first == before) return;
    struct nfqnl_msg_verdict_hdr verdict = {.verdict = htonl(NF_ACCEPT), .id = held[(first - 1) % PACKETS_MAX].id};
    struct message message = {.header = request(NFQNL_MSG_VERDICT_BATCH)};
    add_attribute(&message, NFQA_VERDICT_HDR, &verdict, sizeof verdict);
    send_message(&message);
}

int main(void) {
    /* At a normal priority, busy brokers would lengthen the delay. */
    if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1}))
        perror("warning: delays may be too long under load: get a real-time priority");
    bind_queue();
    hold_new_packets();
    puts("ready");
    fflush(stdout);
    for (;;) {
        int64_t left_ns = held[first % PACKETS_MAX].due_ns - now_ns();
        struct timespec timeout = {.tv_nsec = left_ns > 0 ? left_ns : 0};
        ppoll(&(struct pollfd){.fd = netlink, .events = POLLIN}, 1, first == next ? NULL : &timeout, NULL);
        hold_new_packets();
        release_due_packets();
    }
}
