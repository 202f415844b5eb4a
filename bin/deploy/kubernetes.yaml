# A cluster of three nodes, and optional workers. Push the image of `make image` to your registry,
# and name it twice below.
#
#   head -c 32 /dev/urandom | kubectl create secret generic dlc-key --from-file=cluster.key=/dev/stdin
#   kubectl apply -f kubernetes.yaml
#   kubectl exec dlc-0 -- dlc status
#   kubectl scale deployment dlc-worker --replicas=20
#
# Further variables, such as DLC_SHARE and those of AWS, go into the optional Secret `dlc-env`.
apiVersion: v1
kind: Service
metadata:
  name: dlc
spec:
  clusterIP: None
  # The pods must find each other before they have a quorum.
  publishNotReadyAddresses: true
  selector:
    app: dlc
  ports:
    - name: https
      port: 6080
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dlc
spec:
  serviceName: dlc
  replicas: 3
  # In order, the first pod would wait forever for the quorum that it needs to be ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: dlc
  template:
    metadata:
      labels:
        app: dlc
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Enough for `leave` to copy the node's replicas to the others.
      terminationGracePeriodSeconds: 600
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: dlc
      containers:
        - name: node
          image: localhost/dlc:latest
          imagePullPolicy: IfNotPresent
          env:
            # A cluster begins only once all three report that there is none. So a pod that has
            # lost its volume waits for the others.
            - name: DLC_INTRODUCER
              value: dlc-0.dlc:6000,dlc-1.dlc:6000,dlc-2.dlc:6000
            - name: DLC_CLUSTER_KEY
              value: /etc/dlc/cluster.key
          envFrom:
            - secretRef:
                name: dlc-env
                optional: true
          ports:
            - name: https
              containerPort: 6080
          # A pod cannot tell a restart from a scale-down, so it always hands over its replicas and
          # its vote. If it returns, it joins again with its volume.
          lifecycle:
            preStop:
              exec:
                command: [dlc, leave]
          startupProbe:
            httpGet: { path: /livez, port: https }
            periodSeconds: 2
            failureThreshold: 300
          # A restart does not restore a quorum, so this probe ignores it.
          livenessProbe:
            httpGet: { path: /livez, port: https }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /healthz, port: https }
            periodSeconds: 2
            timeoutSeconds: 5
          # A node computes on all cores, or on as many as a CPU limit allows.
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: data, mountPath: /var/lib/dlc }
            - { name: key, mountPath: /etc/dlc, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: key
          secret:
            secretName: dlc-key
            # A node refuses a key that everybody can read.
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# Workers compute, but never vote or hold a replica, so they may run on spot machines. Each is named
# after its pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dlc-worker
spec:
  replicas: 0
  selector:
    matchLabels:
      app: dlc-worker
  template:
    metadata:
      labels:
        app: dlc-worker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: node
          image: localhost/dlc:latest
          imagePullPolicy: IfNotPresent
          env:
            - name: DLC_WORKER
              value: "true"
            - name: DLC_INTRODUCER
              value: dlc-0.dlc:6000,dlc-1.dlc:6000,dlc-2.dlc:6000
            # Overrides the image's default, because a worker needs no introducer of its own.
            - name: DLC_HOST_INTRODUCER
              value: ""
            - name: DLC_CLUSTER_KEY
              value: /etc/dlc/cluster.key
          envFrom:
            - secretRef:
                name: dlc-env
                optional: true
          ports:
            - name: https
              containerPort: 6080
          startupProbe:
            httpGet: { path: /livez, port: https }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: https }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /healthz, port: https }
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: data, mountPath: /var/lib/dlc }
            - { name: key, mountPath: /etc/dlc, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: key
          secret:
            secretName: dlc-key
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
        # The log and the cached models outlast a restart of the container.
        - name: data
          emptyDir: {}
