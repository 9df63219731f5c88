# Three Quorate nodes, each on its own Kubernetes node and volume. See docs/deployment.md.
#
# Before you apply it, set the image (built from deploy/Dockerfile), the storage class and the sizes, and create the Secret:
#
#   quorate secret new cluster.secret
#   kubectl create secret generic quorate-cluster-secret --from-file=secret=cluster.secret
#
# Clients inside the Kubernetes cluster connect to quorate:7400 and are redirected to the leader's pod.
# AMQP is at quorate:5672, and the dashboard and the HTTP API at quorate:7407.
# They need a login. Add the first user with: kubectl exec -it quorate-0 -- quorate user add root --role admin

# Gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: quorate-nodes
  labels:
    app.kubernetes.io/name: quorate
spec:
  clusterIP: None
  # A node is ready only when the cluster has a leader, and the nodes must resolve each other to elect one.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - { name: client, port: 7400, targetPort: client }
    - { name: peer, port: 7401, targetPort: peer }
    - { name: http, port: 7480, targetPort: http }
---
# Resolves while a pod is ready and not terminating. The preStop hook looks it up.
apiVersion: v1
kind: Service
metadata:
  name: quorate-ready
  labels:
    app.kubernetes.io/name: quorate
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - { name: client, port: 7400, targetPort: client }
---
# The first contact of clients: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
spec:
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - { name: client, port: 7400, targetPort: client }
    - { name: amqp, port: 5672, targetPort: amqp }
    - { name: web, port: 7407, targetPort: web }
---
# Only the nodes reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quorate
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
    - ports: [{ port: http }, { port: client }, { port: amqp }, { port: web }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
spec:
  serviceName: quorate-nodes
  # New pods join by themselves. Before you lower it, run `quorate cluster remove` for each pod that goes.
  replicas: 3
  # No pod becomes ready alone, so all must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Time for clients to reconnect before the next node restarts.
  minReadySeconds: 15
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
    spec:
      # Service links become QUORATE_* variables, which the node reads as settings: a Service named
      # quorate-client would set QUORATE_CLIENT_PORT=tcp://…
      enableServiceLinks: false
      automountServiceAccountToken: false
      # 30 minutes for the preStop hook, and 30 s to stop. At the end of this period the node is killed, safe or not. Keep it
      # well below the terminationGracePeriod of a Karpenter NodePool: see docs/deployment.md.
      terminationGracePeriodSeconds: 1830
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: quorate
      securityContext:
        runAsNonRoot: true
        # The user of deploy/Dockerfile.
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: quorate
          image: quorate:local
          args:
            - serve
            - --name=$(POD_NAME)
            - --advertise-host=$(POD_NAME).$(POD_DOMAIN)
            - --peers=quorate-0.$(POD_DOMAIN):7401,quorate-1.$(POD_DOMAIN):7401,quorate-2.$(POD_DOMAIN):7401
            - --auto-join
            # The names of the Service. Without logins, the web port refuses names that it does not know.
            - --web-host=quorate.$(POD_NAMESPACE),quorate.$(POD_NAMESPACE).svc,quorate.$(POD_NAMESPACE).svc.cluster.local
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - { name: POD_DOMAIN, value: "quorate-nodes.$(POD_NAMESPACE).svc" }
            - { name: QUORATE_BIND, value: 0.0.0.0 }
            # It admits a node, and lets the preStop hook and `kubectl exec` act as the operator.
            - name: QUORATE_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: { name: quorate-cluster-secret, key: secret }
            # Admits clients without a login. A cluster of 0.6.0 without logins needs "true", or "false" to lock them out.
            # - { name: QUORATE_OPEN, value: "true" }
            - { name: QUORATE_DATA, value: /var/lib/quorate }
            # The default is half the cores of the machine, whatever the pod requests.
            - { name: QUORATE_THREADS, value: "2" }
            - { name: QUORATE_LOG_FORMAT, value: json }
          ports:
            - { name: client, containerPort: 7400 }
            - { name: amqp, containerPort: 5672 }
            - { name: web, containerPort: 7407 }
            - { name: peer, containerPort: 7401 }
            - { name: http, containerPort: 7480 }
          # /healthz answers only after the node has loaded its data. This allows 30 minutes.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 360
            # Above drain-timeout, which is 20 s by default.
            terminationGracePeriodSeconds: 30
          # A minute, because one long log entry, such as a large purge, delays the answer.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # The controller deletes a pod even if one with a lower ordinal is down. This hook keeps the node running until it
          # is safe to stop. It is a copy of helm/files/pre-stop.sh; see docs/deployment.md.
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - |
                    name=$1 own=${POD_NAME##*-} domain=$1-nodes.$POD_NAMESPACE.svc
                    ask=(quorate cluster safe-to-stop "$POD_NAME" --endpoint "$POD_NAME.$domain" --timeout 10s "${@:2}")

                    # A leader of 0.6.0 refuses the cluster's secret. It takes the first administrator, or no login.
                    is_safe() {
                        reason=$("${ask[@]}" 2>&1) && return
                        [[ $? == 1 && $reason != *"is not safe to stop"* ]] || return
                        reason=$(
                            unset QUORATE_CLUSTER_SECRET
                            [ -z "${QUORATE_INITIAL_ADMIN:-}" ] ||
                                export QUORATE_USER=$QUORATE_INITIAL_ADMIN QUORATE_PASSWORD=$QUORATE_INITIAL_ADMIN_PASSWORD
                            "${ask[@]}" 2>&1
                        )
                    }

                    resolves() { getent ahosts "$1" >/dev/null; }

                    is_ready() {
                        timeout 5 bash -c "exec 3<>/dev/tcp/$name-$1.$domain/7480 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && head -1 <&3" |
                            grep -q ' 200 '
                    }

                    others_are_ready() {
                        local pod=0
                        while ((pod < 3 || pod <= own)) || resolves "$name-$pod.$domain"; do
                            ((pod == own)) || is_ready $pod || { reason="$name-$pod is not ready; $reason" && return 1; }
                            pod=$((pod + 1))
                        done
                    }

                    # Clients of the node that restarted last reconnect meanwhile. Older controllers ignore minReadySeconds.
                    sleep 15
                    unserved=0 shown=
                    until is_safe; do
                        # Readiness decides if the node gives no verdict, or may itself be cut off.
                        if [[ $reason != *"is not safe to stop"* ]] || ! is_ready "$own"; then
                            others_are_ready && break
                        fi
                        # Nothing is left to protect if DNS works, and every pod has been unready or terminating for longer than an election.
                        if resolves "$name-ready.$POD_NAMESPACE.svc" || ! resolves kubernetes.default.svc; then
                            unserved=0
                        elif ((++unserved > 10)); then
                            break
                        fi
                        [ "$reason" = "$shown" ] || echo "preStop waits: $reason" >>/proc/1/fd/2
                        shown=$reason
                        sleep 3
                    done
                  - pre-stop
                  - quorate
          resources:
            requests: { cpu: "2", memory: 4Gi }
            # Publishes are refused above 60% of the memory limit. No CPU limit: throttling delays heartbeats.
            limits: { memory: 4Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: data, mountPath: /var/lib/quorate }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # A block device with ext4 or xfs, not a network file system.
        # storageClassName: …
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
