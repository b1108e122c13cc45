/* The only process of a test container: an echo server, and a client that the test controls.
 *
 * probe NAME SOCKET [HOSTNAME]    HOSTNAME is resolved before anything else happens.
 *
 * Each connection to SOCKET has its own thread, so probes time out concurrently. Each command is
 * one line, and so is its response:
 *
 *   addresses                     the local IPv4 addresses
 *   startup                       the result for HOSTNAME
 *   getaddrinfo NAME, nslookup NAME
 *                                 addresses, "not-found" or "failed"
 *   tcp ADDRESS PORT MS, udp ...  "SERVER SOURCE" or "no-reply"; later commands on this connection
 *                                 reuse the socket and ignore ADDRESS and PORT
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <netdb.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

enum { ECHO_PORT = 7000, BACKLOG = 1024, STACK_BYTES = 256 * 1024 };

struct message {
    unsigned sequence;
    struct in_addr source;
    char server[24];
};

static const char *own_name;
static char startup[1024];

static void require(int condition, const char *what) {
    if (!condition) {
        perror(what);
        exit(1);
    }
}

static void spawn(void *(*run)(void *), long fd) {
    pthread_t thread;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    require(fd >= 0 && !pthread_create(&thread, &attributes, run, (void *)fd), "spawn");
}

static void print_address(FILE *out, const struct sockaddr *address) {
    char text[INET_ADDRSTRLEN];
    if (address && address->sa_family == AF_INET) {
        inet_ntop(AF_INET, &((const struct sockaddr_in *)address)->sin_addr, text, sizeof text);
        fprintf(out, "%s ", text);
    }
}

static void addresses(FILE *out) {
    struct ifaddrs *all;
    require(!getifaddrs(&all), "getifaddrs");
    for (struct ifaddrs *one = all; one; one = one->ifa_next) print_address(out, one->ifa_addr);
    freeifaddrs(all);
}

static void resolve(FILE *out, const char *name) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *all;
    int error = getaddrinfo(name, NULL, &hints, &all);
    if (error) {
        fputs(error == EAI_NONAME ? "not-found" : "failed", out);
        return;
    }
    for (struct addrinfo *one = all; one; one = one->ai_next) print_address(out, one->ai_addr);
    freeaddrinfo(all);
}

static void nslookup(FILE *out, const char *name) {
    char line[256], address[64];
    const char *error = "failed";
    snprintf(line, sizeof line, "exec /bin/busybox nslookup -timeout=1 -retry=1 %s", name);
    FILE *output = popen(line, "re");
    require(output != NULL, "nslookup");
    while (fgets(line, sizeof line, output)) {
        /* The server's own address has a port. */
        if (sscanf(line, "Address: %63s", address) == 1 && !strchr(address, ':')) {
            fprintf(out, "%s ", address);
            error = "";
        } else if (*error && strstr(line, "NXDOMAIN")) {
            error = "not-found";
        }
    }
    pclose(output);
    fputs(error, out);
}

/* Returns whether the server replied. Late replies to earlier requests are skipped. */
static int exchange(FILE *out, int fd, unsigned sequence) {
    struct message message = {.sequence = sequence};
    char source[INET_ADDRSTRLEN];
    if (send(fd, &message, sizeof message, 0) < 0) return 0;
    do {
        if (recv(fd, &message, sizeof message, MSG_WAITALL) != sizeof message) return 0;
    } while (message.sequence != sequence);
    inet_ntop(AF_INET, &message.source, source, sizeof source);
    fprintf(out, "%s %s", message.server, source);
    return 1;
}

static void *control(void *argument) {
    FILE *in = fdopen((long)argument, "r"), *out = fdopen(dup((long)argument), "w");
    char line[256], verb[16], name[128];
    int flow = -1, port = 0, ms = 0;
    for (unsigned sequence = 0; fgets(line, sizeof line, in); sequence++) {
        sscanf(line, "%15s %127s %d %d", verb, name, &port, &ms);
        if (!strcmp(verb, "addresses")) addresses(out);
        else if (!strcmp(verb, "startup")) fputs(startup, out);
        else if (!strcmp(verb, "getaddrinfo")) resolve(out, name);
        else if (!strcmp(verb, "nslookup")) nslookup(out, name);
        else {
            struct sockaddr_in to = {AF_INET, htons(port), {inet_addr(name)}, {0}};
            struct timeval timeout = {ms / 1000, ms % 1000 * 1000};
            int type = strcmp(verb, "tcp") ? SOCK_DGRAM : SOCK_STREAM, is_new = flow < 0;
            if (is_new) flow = socket(AF_INET, type | SOCK_CLOEXEC, 0);
            require(flow >= 0, "socket");
            setsockopt(flow, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
            setsockopt(flow, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
            int connected = !is_new || !connect(flow, (struct sockaddr *)&to, sizeof to);
            if (!connected || !exchange(out, flow, sequence)) fputs("no-reply", out);
        }
        fputc('\n', out);
        fflush(out);
    }
    if (flow >= 0) close(flow);
    fclose(in);
    fclose(out);
    return NULL;
}

/* Serves one TCP connection, or the UDP socket. */
static void *echo(void *argument) {
    int fd = (long)argument;
    struct message message;
    struct sockaddr_in peer;
    struct sockaddr *from = (struct sockaddr *)&peer;
    socklen_t length = sizeof peer;
    getpeername(fd, from, &length);
    while (recvfrom(fd, &message, sizeof message, MSG_WAITALL, from, &length) > 0) {
        length = sizeof peer;
        message.source = peer.sin_addr;
        snprintf(message.server, sizeof message.server, "%s", own_name);
        sendto(fd, &message, sizeof message, 0, from, length);
    }
    close(fd);
    return NULL;
}

static void *accept_echo(void *listener) {
    for (;;) spawn(echo, accept4((long)listener, NULL, NULL, SOCK_CLOEXEC));
    return NULL;
}

static int serve(int type, const void *address, socklen_t length) {
    int fd = socket(((const struct sockaddr *)address)->sa_family, type | SOCK_CLOEXEC, 0);
    require(!bind(fd, address, length), "bind");
    require(type == SOCK_DGRAM || !listen(fd, BACKLOG), "listen");
    return fd;
}

int main(int count, char **arguments) {
    struct sockaddr_in any = {.sin_family = AF_INET, .sin_port = htons(ECHO_PORT)};
    struct sockaddr_un path = {.sun_family = AF_UNIX};
    /* The containers' resolv.conf allows 1 s, where the default is 5 s. */
    for (int attempt = 0; count > 3 && attempt < 5; attempt++) {
        FILE *out = fmemopen(startup, sizeof startup, "w");
        resolve(out, arguments[3]);
        fclose(out);
        if (strcmp(startup, "failed")) break;
    }
    own_name = arguments[1];
    signal(SIGPIPE, SIG_IGN);
    spawn(accept_echo, serve(SOCK_STREAM, &any, sizeof any));
    spawn(echo, serve(SOCK_DGRAM, &any, sizeof any));
    snprintf(path.sun_path, sizeof path.sun_path, "%s", arguments[2]);
    unlink(path.sun_path);
    int listener = serve(SOCK_STREAM, &path, sizeof path);
    for (;;) spawn(control, accept4(listener, NULL, NULL, SOCK_CLOEXEC));
}
