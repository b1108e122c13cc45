/* Programs that choose their own interface and address, as soon as they start.
 *
 * program discover NAME ADDRESS...  sends NAME to each multicast or broadcast address, and prints
 *                                   "ADDRESS NAME" for each datagram that it receives
 * program serve PORT                listens at the address of its host name, and prints it
 */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { GROUPS_MAX = 8, FIRST_PORT = 7100, INTERVAL_US = 200000 };

static void require(int condition, const char *what) {
    if (!condition) {
        perror(what);
        exit(1);
    }
}

static struct addrinfo *resolve(const char *name, int port, int family) {
    struct addrinfo hints = {.ai_family = family, .ai_flags = AI_PASSIVE}, *found;
    char service[8];
    snprintf(service, sizeof service, "%d", port);
    require(!getaddrinfo(name, service, &hints, &found), "getaddrinfo");
    return found;
}

/* Joins a group without selecting an interface. */
static int join(const struct addrinfo *group, int port) {
    int fd = socket(group->ai_family, SOCK_DGRAM | SOCK_NONBLOCK, 0), on = 1;
    struct addrinfo *any = resolve(NULL, port, group->ai_family);
    require(!bind(fd, any->ai_addr, any->ai_addrlen), "bind");
    if (group->ai_family == AF_INET6) {
        struct ipv6_mreq request = {((struct sockaddr_in6 *)group->ai_addr)->sin6_addr, 0};
        require(!setsockopt(fd, IPPROTO_IPV6, IPV6_JOIN_GROUP, &request, sizeof request), "join");
        return fd;
    }
    struct ip_mreq request = {((struct sockaddr_in *)group->ai_addr)->sin_addr, {INADDR_ANY}};
    if (IN_MULTICAST(ntohl(request.imr_multiaddr.s_addr))) {
        require(!setsockopt(fd, IPPROTO_IP, IP_ADD_MEMBERSHIP, &request, sizeof request), "join");
    }
    require(!setsockopt(fd, SOL_SOCKET, SO_BROADCAST, &on, sizeof on), "broadcast");
    return fd;
}

static void discover(const char *name, char **addresses, int count) {
    struct addrinfo *groups[GROUPS_MAX];
    int sockets[GROUPS_MAX];
    require(count <= GROUPS_MAX, "addresses");
    for (int index = 0; index < count; index++) {
        groups[index] = resolve(addresses[index], FIRST_PORT + index, AF_UNSPEC);
        sockets[index] = join(groups[index], FIRST_PORT + index);
    }
    for (;; usleep(INTERVAL_US)) {
        for (int index = 0; index < count; index++) {
            const struct addrinfo *to = groups[index];
            char sender[64];
            ssize_t length;
            sendto(sockets[index], name, strlen(name), 0, to->ai_addr, to->ai_addrlen);
            while ((length = recv(sockets[index], sender, sizeof sender, 0)) > 0) {
                printf("%s %.*s\n", addresses[index], (int)length, sender);
            }
        }
    }
}

static void serve(int port) {
    char name[256], address[64];
    require(!gethostname(name, sizeof name), "gethostname");
    struct addrinfo *own = resolve(name, port, AF_UNSPEC);
    getnameinfo(own->ai_addr, own->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
    int fd = socket(own->ai_family, SOCK_STREAM, 0);
    require(!bind(fd, own->ai_addr, own->ai_addrlen) && !listen(fd, SOMAXCONN), "listen");
    puts(address);
    for (;;) {
        int client = accept(fd, NULL, NULL);
        write(client, "!", 1);
        close(client);
    }
}

int main(int count, char **arguments) {
    require(count > 2, "arguments");
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (!strcmp(arguments[1], "serve")) serve(atoi(arguments[2]));
    discover(arguments[2], arguments + 3, count - 3);
}
