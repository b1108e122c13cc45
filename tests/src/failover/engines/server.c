// The program of every container: a supervisor, and a server as its child. The server responds as
// `Reporter` does, with the container's host name. A datagram to the control port is a command.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/signalfd.h>
#include <sys/wait.h>
#include <unistd.h>

// The accept queue of a frozen server does not fill up during a test.
enum { PORT = 80, DNS_PORT = 53, CONTROL_PORT = 9001, BACKLOG = 4096 };

static int bind_at(int type, in_addr_t address, int port) {
  struct sockaddr_in local = {AF_INET, htons(port), {htonl(address)}};
  int fd = socket(AF_INET, type | SOCK_NONBLOCK, 0), on = 1;
  setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  if (bind(fd, (void *)&local, sizeof local)) exit(2);
  return fd;
}

static void watch(int poller, int fd) {
  struct epoll_event event = {EPOLLIN, {.fd = fd}};
  epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event);
}

static pid_t start_server(void) {
  pid_t child = fork();
  if (child) return child;
  char name[64], data[512];
  gethostname(name, sizeof name);
  int udp = bind_at(SOCK_DGRAM, INADDR_ANY, PORT), tcp = bind_at(SOCK_STREAM, INADDR_ANY, PORT);
  int poller = epoll_create1(0);
  if (listen(tcp, BACKLOG)) exit(2);
  watch(poller, udp);
  watch(poller, tcp);
  for (struct epoll_event event;;) {
    if (epoll_wait(poller, &event, 1, -1) < 1) continue;
    struct sockaddr_in client;
    socklen_t size = sizeof client;
    int fd = event.data.fd, length;
    if (fd == tcp) {
      if ((fd = accept4(tcp, (void *)&client, &size, SOCK_NONBLOCK)) < 0) continue;
      dprintf(fd, "%s %s\n", name, inet_ntoa(client.sin_addr));
      watch(poller, fd);
    } else if (fd == udp) {
      if (recvfrom(udp, data, sizeof data, 0, (void *)&client, &size) < 0) continue;
      length = sprintf(data, "%s %s", name, inet_ntoa(client.sin_addr));
      sendto(udp, data, length, 0, (void *)&client, size);
    } else if ((length = read(fd, data, sizeof data)) <= 0 || write(fd, data, length) < 0) {
      close(fd);
    }
  }
}

int main(void) {
  sigset_t stop;
  sigemptyset(&stop);
  sigaddset(&stop, SIGTERM);
  sigprocmask(SIG_BLOCK, &stop, 0);
  signal(SIGPIPE, SIG_IGN);
  enum { CONTROL, DNS, STOP, EVENTS };
  struct pollfd events[EVENTS] = {
      {bind_at(SOCK_DGRAM, INADDR_LOOPBACK, CONTROL_PORT), POLLIN},
      {bind_at(SOCK_DGRAM, INADDR_LOOPBACK, DNS_PORT), POLLIN},
      {signalfd(-1, &stop, 0), POLLIN},
  };
  pid_t server = start_server();
  while (poll(events, EVENTS, -1) < 0 || !events[STOP].revents) {
    unsigned char message[512];
    struct sockaddr_in client;
    socklen_t size = sizeof client;
    int source = events[DNS].revents ? DNS : CONTROL, fd = events[source].fd;
    int length = recvfrom(fd, message, sizeof message, 0, (void *)&client, &size);
    if (length < 1) continue;
    if (source == DNS) {
      // As the container's upstream DNS server, it responds with an authoritative NXDOMAIN.
      message[2] |= 0x84;
      message[3] = 0x83;
    } else {
      switch (message[0]) {
        case 'f': kill(server, SIGSTOP); break;
        case 'c': kill(server, SIGCONT); break;
        case 'k': kill(server, SIGKILL), waitpid(server, 0, 0); break;
        case 's': server = start_server(); break;
        case 'i': events[STOP].fd = -1; break;
        case 'x': events[STOP].fd = signalfd(-1, &stop, 0); break;
      }
    }
    sendto(fd, message, length, 0, (void *)&client, size);
  }
}
