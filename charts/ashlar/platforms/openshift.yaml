# Values for OpenShift and OKD. Untested. See docs/install/platforms.md.
openshift:
  enabled: true
networkPolicies:
  dnsPorts: [5353]
