// The program of every container. Arguments: its port, the seconds that it takes to stop, and the
// DNS name of the stack's other service.
#include <arpa/inet.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/signalfd.h>
#include <sys/time.h>
#include <unistd.h>

enum { ADMIN_PORT = 9000, CRASH_PORT = 9001 };

// When the last successful connection to the other service's admin port began, in Unix ms.
static _Atomic long long admin_reached;

static int listen_at(in_addr_t address, int port) {
  struct sockaddr_in local = {AF_INET, htons(port), {htonl(address)}};
  int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
  if (bind(fd, (void *)&local, sizeof local) || listen(fd, 128)) exit(2);
  return fd;
}

static void serve_backlog(int listener) {
  char name[64];
  gethostname(name, sizeof name);
  for (int fd; (fd = accept(listener, 0, 0)) >= 0; close(fd))
    dprintf(fd, "%s %lld", name, admin_reached);
}

// Acts as the upstream DNS server, and answers every query with NXDOMAIN.
static void *serve_dns(void *unused) {
  struct sockaddr_in local = {AF_INET, htons(53), {htonl(INADDR_LOOPBACK)}}, client;
  int fd = socket(AF_INET, SOCK_DGRAM, 0);
  if (bind(fd, (void *)&local, sizeof local)) exit(2);
  for (unsigned char message[512];;) {
    socklen_t size = sizeof client;
    ssize_t length = recvfrom(fd, message, sizeof message, 0, (void *)&client, &size);
    if (length < 12) continue;
    message[2] |= 0x84; // An authoritative response.
    message[3] = 0x83;
    sendto(fd, message, length, 0, (void *)&client, size);
  }
}

// Runs from the container's start, to detect a policy that applies late.
static void *probe_admin_port(void *name) {
  for (int attempt = 0;; usleep(attempt++ < 30 ? 100000 : 3000000)) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
    if (getaddrinfo(name, 0, &hints, &found)) continue;
    ((struct sockaddr_in *)found->ai_addr)->sin_port = htons(ADMIN_PORT);
    struct timeval now, timeout = {.tv_usec = 100000};
    gettimeofday(&now, 0);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    if (!connect(fd, found->ai_addr, found->ai_addrlen))
      admin_reached = now.tv_sec * 1000LL + now.tv_usec / 1000;
    close(fd);
    freeaddrinfo(found);
  }
}

int main(int count, char **arguments) {
  if (count != 4) return 2;
  sigset_t stop;
  sigemptyset(&stop);
  sigaddset(&stop, SIGTERM);
  sigprocmask(SIG_BLOCK, &stop, 0);
  signal(SIGPIPE, SIG_IGN);
  enum { SERVICE, ADMIN, CRASH, STOP, EVENTS };
  struct pollfd events[EVENTS] = {
      {listen_at(INADDR_ANY, atoi(arguments[1])), POLLIN},
      {listen_at(INADDR_ANY, ADMIN_PORT), POLLIN},
      {listen_at(INADDR_LOOPBACK, CRASH_PORT), POLLIN},
      {signalfd(-1, &stop, 0), POLLIN},
  };
  pthread_t dns, prober;
  pthread_create(&dns, 0, serve_dns, 0);
  pthread_create(&prober, 0, probe_admin_port, arguments[3]);
  while (!events[STOP].revents) {
    poll(events, EVENTS, -1);
    if (events[CRASH].revents) return 1;
    serve_backlog(events[ADMIN].fd);
    serve_backlog(events[SERVICE].fd);
  }
  // A graceful server closes its listener first, and then finishes its work.
  close(events[SERVICE].fd);
  sleep(atoi(arguments[2]));
}
